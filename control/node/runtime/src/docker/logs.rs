//! Reads task logs from the Docker Engine, which keeps them while the container exists.
//!
//! Before a container is removed, the node saves the container's most recent log records.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::PathBuf;

use bollard::container::LogOutput;
use bollard::errors::Error as BollardError;
use bollard::query_parameters::LogsOptions;
use futures_util::StreamExt;
use mesh_model::time::Timestamp;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::engine::Engine;
use crate::error::RuntimeError;
use crate::logs::{LogQuery, LogRecord, LogStream, LogWriter, OutputStream};
use crate::native::clock::now;
use crate::native::log_store::PART_BYTES_MAX;

/// Number of records that are buffered ahead of the consumer.
const READ_AHEAD: usize = 64;
/// Maximum number of records that are saved when a container is removed.
const SAVED_RECORDS_MAX: usize = 2_000;

/// Streams the log of a container. `kept` is the directory where [`keep`] saves the log before the container is
/// removed. If the container is removed during the read, the stream continues from that saved copy.
pub fn read(engine: Engine, container: String, kept: Option<PathBuf>, query: LogQuery) -> LogStream {
    let (to, records) = mpsc::channel(READ_AHEAD);
    tokio::spawn(async move {
        let reader = Reader {
            engine,
            container,
            query,
            to: to.clone(),
            last: None,
        };
        tokio::select! {
            () = to.closed() => {}
            () = reader.run(kept) => {}
        }
    });
    ReceiverStream::new(records).boxed()
}

struct Reader {
    engine: Engine,
    container: String,
    query: LogQuery,
    to: mpsc::Sender<std::io::Result<LogRecord>>,
    /// Timestamp of the most recent log record. Each record is given a later timestamp than the previous one, so that a
    /// client can resume by timestamp after a disconnect.
    last: Option<Timestamp>,
}

impl Reader {
    async fn run(mut self, kept: Option<PathBuf>) {
        let Err(error) = self.read_from_engine().await else {
            return;
        };
        // Fall back to the saved copy of the log if the container is being removed. The Docker Engine responds with 409
        // during the removal and with 404 afterwards.
        //
        // Fall back after other errors too, provided that the saved copy exists. The engine can respond with 500 if the
        // removal deletes the log file while the engine opens it.
        let is_removed = matches!(
            error,
            RuntimeError::Engine {
                status: 404 | 409,
                ..
            }
        );
        let Some(dir) = kept.filter(|dir| is_removed || dir.exists()) else {
            let _closed = self.to.send(Err(std::io::Error::other(error))).await;
            return;
        };
        let mut records = crate::logs::read(dir, self.query, std::future::ready(()));
        while let Some(record) = records.next().await {
            let _closed = self.to.send(record).await;
        }
    }

    /// Sends the existing log records to the consumer. If the query has `follow` set, a second request to the Docker
    /// Engine then streams new records.
    ///
    /// The engine applies the `tail` limit before it filters by time or stream. For a filtered query, this function
    /// therefore applies `tail` itself, and must know where the existing records end. The engine does not mark that
    /// point when it follows a log, so two requests are needed.
    async fn read_from_engine(&mut self) -> Result<(), RuntimeError> {
        let begun = now();
        let mut last = VecDeque::new();
        let unfiltered = LogQuery {
            tail: None,
            follow: false,
            ..self.query
        } == LogQuery::default();
        let tail = self.query.tail.filter(|_| unfiltered);
        if self.query.tail != Some(0) {
            self.request_records(false, tail, &mut last).await?;
        }
        for record in last {
            self.send(record).await;
        }
        if !self.query.follow {
            return Ok(());
        }
        self.query.since = self.query.since.max(self.last.map_or(begun, after));
        self.query.tail = None;
        self.request_records(true, None, &mut VecDeque::new()).await
    }

    /// Requests the container's log from the Docker Engine, and sends the records that match `self.query` to the log's
    /// consumer.
    ///
    /// If `self.query.tail` is `Some(n)`, this function sends nothing. Instead, it stores the newest `n` records in the
    /// buffer `last`.
    async fn request_records(
        &mut self,
        follow: bool,
        tail: Option<usize>,
        last: &mut VecDeque<LogRecord>,
    ) -> Result<(), RuntimeError> {
        let since = self.query.since;
        let options = LogsOptions {
            follow,
            stdout: self.query.stdout,
            stderr: self.query.stderr,
            since: i32::try_from(since.0 / 1_000_000_000).unwrap_or(i32::MAX),
            until: 0,
            timestamps: true,
            tail: tail.map_or_else(|| "all".to_owned(), |tail| tail.to_string()),
        };
        let (engine, container) = (self.engine.clone(), self.container.clone());
        let request = async |docker: bollard::Docker| {
            let mut output = docker.logs(&container, Some(options));
            let mut is_old = false;
            while let Some(piece) = output.next().await {
                // The engine's `since` parameter has a resolution of one second, so the response can include older
                // records. Skip those records.
                let record = record(piece.map_err(explain_error_frame)?);
                is_old = if record.time == Timestamp::ZERO {
                    is_old
                } else {
                    record.time < since
                };
                if is_old {
                    continue;
                }
                let record = with_monotonic_time(self.last, record);
                if self.query.is_past_until(record.time) {
                    break;
                }
                self.last = Some(record.time);
                match self.query.tail {
                    Some(most) => {
                        if last.len() >= most {
                            last.pop_front();
                        }
                        last.push_back(record);
                    }
                    None => self.send(record).await,
                }
            }
            Ok(())
        };
        engine.call(request).await
    }

    async fn send(&mut self, record: LogRecord) {
        self.query.since = after(record.time);
        // Ignore a send error, which means that the consumer has dropped the log stream. The tokio task that runs this
        // reader notices the closed channel and exits.
        let _gone = self.to.send(Ok(record)).await;
    }
}

fn after(time: Timestamp) -> Timestamp {
    Timestamp(time.0.saturating_add(1))
}

/// Returns `record` with a timestamp that is later than `last`, the timestamp of the previous log record. A timestamp
/// that is already later stays unchanged.
fn with_monotonic_time(last: Option<Timestamp>, record: LogRecord) -> LogRecord {
    LogRecord {
        time: record.time.max(last.map_or(Timestamp::ZERO, after)),
        ..record
    }
}

/// Converts bollard's failure to decode a frame into an error of the engine. The engine sends an error that occurs after
/// the response headers as a frame with the stream number 3, which bollard rejects without reading its text.
fn explain_error_frame(error: BollardError) -> BollardError {
    match error {
        BollardError::IOError { err } if err.kind() == ErrorKind::InvalidData => {
            BollardError::DockerResponseServerError {
                status_code: 500,
                message: "cannot read the container's log; dockerd's own log has the cause".to_owned(),
            }
        }
        other => other,
    }
}

/// Parses a log line that starts with a timestamp. Output without a timestamp continues the previous line, and its
/// record gets `Timestamp::ZERO`.
fn record(output: LogOutput) -> LogRecord {
    let stream = match &output {
        LogOutput::StdErr { .. } => OutputStream::Stderr,
        _ => OutputStream::Stdout,
    };
    let text = output.into_bytes();
    let split = text.iter().position(|byte| *byte == b' ');
    let time = split.and_then(|end| {
        std::str::from_utf8(&text[..end])
            .ok()?
            .parse::<jiff::Timestamp>()
            .ok()
    });
    let time = time
        .and_then(|time| u64::try_from(time.as_nanosecond()).ok())
        .map(Timestamp);
    let text = if time.is_some() {
        text.slice(split.map_or(0, |end| end + 1)..)
    } else {
        text
    };
    LogRecord {
        time: time.unwrap_or_default(),
        stream,
        text,
    }
}

/// Saves the last [`SAVED_RECORDS_MAX`] log records of a container in `dir`. Creates nothing if the log is empty.
pub async fn keep(engine: &Engine, container: &str, dir: PathBuf) -> Result<(), RuntimeError> {
    let query = LogQuery {
        tail: Some(SAVED_RECORDS_MAX),
        ..LogQuery::default()
    };
    let mut records = read(engine.clone(), container.to_owned(), None, query);
    let mut log = None;
    while let Some(record) = records.next().await {
        let record = record.map_err(RuntimeError::io(
            "copy the container's log from the Docker Engine to",
            &dir,
        ))?;
        if log.is_none() {
            crate::files::create_private_dir(&dir)?;
        }
        let log =
            log.get_or_insert_with(|| LogWriter::new(dir.join("log"), dir.join("log.1"), PART_BYTES_MAX));
        log.append(record.stream, &record.text, record.time)
            .map_err(RuntimeError::io("write", &dir))?;
    }
    match log {
        Some(mut log) => log.finish(now()).map_err(RuntimeError::io("write", &dir)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use bollard::{API_DEFAULT_VERSION, Docker};
    use bytes::Bytes;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn error_frame_of_engine_is_not_task_output() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let respond = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 4096]).await.unwrap(), 0);
            let response = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.multiplexed-stream\r\n\
                            Content-Length: 28\r\n\r\n\x03\0\0\0\0\0\0\x14Error grabbing logs\n";
            stream.write_all(response.as_bytes()).await.unwrap();
            stream
        };
        let docker = Docker::connect_with_unix(socket.to_str().unwrap(), 10, API_DEFAULT_VERSION).unwrap();
        let mut output = docker.logs("a", None::<LogsOptions>);
        let (piece, _stream) = tokio::join!(output.next(), respond);
        let error = explain_error_frame(piece.unwrap().unwrap_err());
        assert!(
            matches!(
                error,
                BollardError::DockerResponseServerError { status_code: 500, .. }
            ),
            "{error}"
        );
    }

    #[test]
    fn timestamps_of_log_records_are_parsed_and_made_strictly_increasing() {
        let message = |text: &'static str| LogOutput::StdErr {
            message: Bytes::from_static(text.as_bytes()),
        };
        let first = record(message("1970-01-01T00:00:00.000000005Z a b\n"));
        assert_eq!(
            (first.time, first.stream, &first.text[..]),
            (Timestamp(5), OutputStream::Stderr, &b"a b\n"[..])
        );
        let same = with_monotonic_time(
            Some(first.time),
            record(message("1970-01-01T00:00:00.000000005Z \n")),
        );
        assert_eq!((same.time, &same.text[..]), (Timestamp(6), &b"\n"[..]));
        let rest = record(message("of a line\n"));
        assert_eq!(rest.time, Timestamp::ZERO);
        let rest = with_monotonic_time(Some(same.time), rest);
        assert_eq!((rest.time, &rest.text[..]), (Timestamp(7), &b"of a line\n"[..]));
    }
}
