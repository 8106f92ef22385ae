//! Removes confidential values from the JSON that viewers and clients of the discovery socket receive.
//!
//! Redaction works on the JSON text, because responses also come from the Docker Engine and from nodes that run another
//! release. [`mesh_api::confidential`] decides what is kept.

use std::io;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures_util::StreamExt;
use mesh_api::confidential::redact;
use mesh_shares::Permit;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::error::ApiError;
use crate::http::response::{line, list_with};

/// Maximum size of a response, or of one line of a stream, that can be redacted, in bytes.
const JSON_MAX: usize = 256 << 20;

/// A redacted response body and its `RedactionLimit` permit. The permit is released once the body has been sent.
struct HeldText {
    text: Bytes,
    _permit: Option<Permit>,
}

impl AsRef<[u8]> for HeldText {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

/// Redacts a response that is one JSON value, and holds `permit` while the result is in memory. Fails if the response
/// is not JSON.
pub async fn document(response: Response, permit: Option<Permit>) -> Result<Response, ApiError> {
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    let text = to_bytes(body, JSON_MAX).await.map_err(cannot_redact)?;
    let body = if text.is_empty() {
        Body::empty()
    } else if let Ok(items) = serde_json::from_slice::<Vec<&RawValue>>(&text) {
        // Parse one item at a time, which limits the memory that a long list needs.
        let write =
            |out: &mut Vec<u8>, item: &RawValue| serde_json::to_writer(out, &parse(item.get().as_bytes())?);
        list_with(items.into_iter(), write).await?.into_body()
    } else {
        parse(&text).map_err(cannot_redact)?.to_string().into()
    };
    let text = to_bytes(body, usize::MAX).await.map_err(cannot_redact)?;
    Ok(Response::from_parts(
        parts,
        Bytes::from_owner(HeldText {
            text,
            _permit: permit,
        })
        .into(),
    ))
}

/// Redacts a response that is a stream with one JSON value per line. The stream fails at a line that is not JSON.
pub fn lines(response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    let mut pending = Vec::new();
    let chunks = body.into_data_stream().map(move |chunk| {
        pending.extend_from_slice(&chunk.map_err(io::Error::other)?);
        if pending.len() > JSON_MAX {
            return Err(io::Error::other("a line of the response is too long to redact"));
        }
        let mut redacted = Vec::new();
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            redacted.extend(line(&parse(pending.drain(..=end).as_slice())?));
        }
        Ok(Bytes::from(redacted))
    });
    Response::from_parts(parts, Body::from_stream(chunks))
}

fn cannot_redact(error: impl std::fmt::Display) -> ApiError {
    ApiError::Cluster {
        message: format!("cannot redact the response: {error}"),
        retry: false,
    }
}

/// Parses and redacts one JSON value.
fn parse(text: &[u8]) -> serde_json::Result<Value> {
    let mut value = serde_json::from_slice(text)?;
    Ok(if redact("", &mut value) {
        value
    } else {
        Value::Null
    })
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use mesh_api::confidential::REDACTED;
    use serde_json::json;

    use super::*;

    fn redacted(value: &Value) -> Value {
        parse(value.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn redaction_hides_confidential_and_unknown_container_strings() {
        let container = json!({
            "Id": "abc", "Path": "hunter2", "Args": ["hunter2"], "Future": {"Field": ["hunter2"], "Count": 1},
            "State": {"Error": "hunter2", "Health": {"Status": "healthy", "Log": [{"Output": "hunter2"}]}},
            "Config": {"Env": ["A=hunter2=x", "hunter2"], "Labels": {"Env": "public"}},
            "HostConfig": {
                "LogConfig": {"Type": "splunk", "Config": {"Name": "hunter2"}},
                "Mounts": [{"VolumeOptions": {"DriverConfig": {"Options": {"User": "hunter2"}}}}],
            },
        });
        let shown = redacted(&container);
        assert!(!shown.to_string().contains("hunter2"), "{shown}");
        assert_eq!(
            shown["Config"],
            json!({"Env": ["A=<redacted>", REDACTED], "Labels": {"Env": "public"}})
        );
        assert_eq!(shown["Future"], json!({"Field": [], "Count": 1}));
        assert_eq!(shown["State"]["Health"]["Status"], "healthy");
    }

    #[test]
    fn task_errors_omit_runtime_and_health_output() {
        for (error, cause, shown) in [
            ("task: non-zero exit (1)", "Exited", "task: non-zero exit (1)"),
            (
                "task: non-zero exit (137): unhealthy container (hunter2)",
                "Unhealthy",
                "task: unhealthy container",
            ),
            ("no suitable node: password=hunter2", "", REDACTED),
        ] {
            assert_eq!(redacted(&json!({"Err": error, "Cause": cause}))["Err"], shown);
            let event = json!({"Attributes": {"error": error, "cause": cause}});
            assert_eq!(redacted(&event)["Attributes"]["error"], shown);
        }
    }

    #[tokio::test]
    async fn exec_command_is_redacted_across_chunk_boundary() {
        let chunks = [
            "{\"Action\":\"exec_start: login hun",
            "ter2\"}\n{\"Action\":\"health_status: healthy\"}\n",
        ];
        let response = lines(Response::new(Body::from_stream(stream::iter(
            chunks.map(Ok::<_, io::Error>),
        ))));
        let text = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(
            text,
            "{\"Action\":\"exec_start\"}\n{\"Action\":\"health_status: healthy\"}\n"
        );
    }

    #[tokio::test]
    async fn redaction_rejects_non_json_response() {
        assert!(
            !document(Response::new("hunter2".into()), None)
                .await
                .unwrap_err()
                .to_string()
                .contains("hunter2")
        );
        assert!(
            to_bytes(lines(Response::new("hunter2\n".into())).into_body(), usize::MAX)
                .await
                .is_err()
        );
    }

    #[test]
    fn viewer_sees_why_a_job_has_failed() {
        let obstacle = serde_json::json!({"Reason": "TaskFailed", "TaskID": "a", "Cause": "Exited", "Error": "task: non-zero exit (1)"});
        assert_eq!(parse(obstacle.to_string().as_bytes()).unwrap(), obstacle);
    }
}
