//! Persists the latest published DNS table in the background.

use std::fs::File;
use std::sync::Arc;

use mesh_process::essential;
use tokio::sync::Mutex;

use crate::table::Table;
use crate::table_file;

/// A background writer for the file that stores the DNS table.
///
/// The server acknowledges a new table to the daemon before the table is written. If the server is killed in between,
/// it restarts with an older table, and the daemon sends the current table again.
#[derive(Debug)]
pub struct TableWriter {
    file: Arc<File>,
    latest: parking_lot::Mutex<Option<Arc<Table>>>,
    writing: Mutex<()>,
}

impl TableWriter {
    pub fn new(file: File) -> Self {
        Self {
            file: Arc::new(file),
            latest: parking_lot::Mutex::default(),
            writing: Mutex::default(),
        }
    }

    /// Schedules `table` to be written. A newer table supersedes it if the write has not started yet.
    pub fn save(self: &Arc<Self>, table: Arc<Table>) {
        *self.latest.lock() = Some(table);
        let table_writer = Arc::clone(self);
        essential::spawn("DNS table writer", async move { table_writer.flush().await });
    }

    /// Waits for a write in progress, and then writes the pending table, if any. Errors are logged.
    pub async fn flush(&self) {
        let _guard = self.writing.lock().await;
        let Some(table) = self.latest.lock().take() else {
            return;
        };
        let file = Arc::clone(&self.file);
        match tokio::task::spawn_blocking(move || table_file::save(&file, &table)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "cannot persist the DNS table"),
            Err(error) => {
                tracing::error!(%error, "the background job that persists the DNS table panicked or was cancelled");
            }
        }
    }
}
