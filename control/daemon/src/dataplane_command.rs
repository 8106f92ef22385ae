//! The `meshd dataplane` command, which configures a node's network from a file without a cluster.

use std::io;
use std::path::PathBuf;

use mesh_dataplane::StateFileError;
use mesh_dataplane::{ApplyErrors, Dataplane, DataplaneError, read_state};

use crate::args::DataplaneAction;

/// An error from `meshd dataplane`.
#[derive(Debug, thiserror::Error)]
pub enum DataplaneCommandError {
    /// The desired state file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] StateFileError),
    /// The dataplane could not be opened.
    #[error(transparent)]
    Open(#[from] DataplaneError),
    /// Some of the changes could not be applied.
    #[error(transparent)]
    Apply(#[from] ApplyErrors),
    /// The tokio runtime could not be created.
    #[error("cannot start the async runtime: {0}")]
    System(#[from] io::Error),
}

/// Applies a desired state and prints the changes, or clears the dataplane. Fails if the file is invalid or any change
/// fails.
pub fn run(run_dir: PathBuf, action: &DataplaneAction) -> Result<(), DataplaneCommandError> {
    // Read the state file before touching the dataplane, so that an invalid file leaves the dataplane unchanged.
    let state = match action {
        DataplaneAction::Apply { file } => Some(read_state(file)?),
        DataplaneAction::Clear => None,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let config = mesh_dataplane::Config {
            run_dir,
            ..mesh_dataplane::Config::default()
        };
        let dataplane = Dataplane::open(config).await?;
        match state {
            Some(state) => {
                let report = dataplane.apply(state).await?;
                for step in report
                    .devices
                    .iter()
                    .cloned()
                    .chain(report.maps.iter().map(ToString::to_string))
                {
                    println!("{step}");
                }
            }
            None => dataplane.leave().await?,
        }
        Ok(())
    })
}
