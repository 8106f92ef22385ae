//! `GET /containers/ID/logs`, and what it has in common with the logs of services.

use std::io;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, TryStreamExt};
use mesh_api::engine::frames::{self, FrameKind};
use mesh_convert::nano_time_text;
use mesh_core::time::Timestamp;
use mesh_rpc::envelope::seal;
use mesh_rpc::proto::LogsRequest;
use mesh_runtime::logs::{LogQuery, LogRecord, OutputStream};

use super::target::Target;
use crate::answer::until_closed;
use crate::error::ApiError;
use crate::extract::Params;
use crate::{Api, wire};

/// Content type of a stream in frames.
pub const MULTIPLEXED: HeaderValue = HeaderValue::from_static("application/vnd.docker.multiplexed-stream");

/// Content type of a terminal's stream.
pub const RAW: HeaderValue = HeaderValue::from_static("application/vnd.docker.raw-stream");

/// How records are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogFormat {
    /// In frames, as of a task without a terminal.
    pub frames: bool,
    /// With the time in front.
    pub timestamps: bool,
}

/// `GET /containers/ID/logs`
pub async fn of_container(
    State(api): State<Api>,
    Extension(mut target): Extension<Target>,
    params: Params,
) -> Result<Response, ApiError> {
    let query = Some(seal("the log query", &query(&params)?)?);
    let response = target.node.logs(LogsRequest { container: target.name, query }).await?;
    let frames = !response.metadata().contains_key(wire::TERMINAL) || params.switch("frames");
    let format = LogFormat { frames, timestamps: params.switch("timestamps") };
    let pieces = response.into_inner().map_ok(move |record| format.write(&wire::decode_log(record), None));
    Ok(answer(&api, format, pieces.map_err(io::Error::other)))
}

/// An answer that ends with the server.
pub fn answer(
    api: &Api,
    format: LogFormat,
    pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Response {
    let body = until_closed(&api.closing, pieces);
    ([(CONTENT_TYPE, if format.frames { MULTIPLEXED } else { RAW })], body).into_response()
}

/// Which records Docker's parameters ask for.
pub fn query(params: &Params) -> Result<LogQuery, ApiError> {
    let (stdout, stderr) = (params.switch("stdout"), params.switch("stderr"));
    if !stdout && !stderr {
        return Err(ApiError::field("stdout, stderr", "Bad parameters: you must choose at least one stream"));
    }
    let tail = match params.text("tail") {
        "" | "all" => None,
        // Docker takes what is no number for all, and so do its clients.
        text => text.parse().ok(),
    };
    Ok(LogQuery {
        stdout,
        stderr,
        since: params.time("since")?.unwrap_or(Timestamp::ZERO),
        until: params.time("until")?.filter(|until| *until != Timestamp::ZERO),
        tail,
        follow: params.switch("follow"),
    })
}

impl LogFormat {
    /// A record as clients read it. `details` stand before the text, separated by a blank.
    pub fn write(self, record: &LogRecord, details: Option<&str>) -> Bytes {
        let mut text = Vec::with_capacity(record.text.len().saturating_add(128));
        if self.timestamps {
            text.extend_from_slice(nano_time_text(record.time).as_bytes());
            text.push(b' ');
        }
        if let Some(details) = details {
            text.extend_from_slice(details.as_bytes());
            text.push(b' ');
        }
        text.extend_from_slice(&record.text);
        let kind = match record.stream {
            OutputStream::Stdout => FrameKind::Stdout,
            OutputStream::Stderr => FrameKind::Stderr,
        };
        if self.frames { frames::encode(kind, &text).into() } else { text.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_written_as_dockers_clients_read_them() {
        let record = LogRecord {
            time: Timestamp(1_500_000_000),
            stream: OutputStream::Stderr,
            text: Bytes::from_static(b"oops\n"),
        };
        let format = LogFormat { frames: false, timestamps: true };
        assert_eq!(format.write(&record, Some("a=b")), "1970-01-01T00:00:01.500000000Z a=b oops\n");
        let format = LogFormat { frames: true, timestamps: false };
        assert_eq!(&format.write(&record, None)[..], b"\x02\0\0\0\0\0\0\x05oops\n");
    }
}
