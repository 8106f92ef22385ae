//! Removes confidential values from the JSON that viewers and clients of the discovery socket receive.
//!
//! Redaction works on the JSON text, because responses also come from the Docker Engine and from nodes that run another
//! release. A string is kept only if its key is in [`PUBLIC_KEYS`], so a new field is hidden until it is listed there.
//! Numbers, booleans and empty strings are always kept.

use std::io;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures_util::StreamExt;
use mesh_api::engine::task::TaskCause;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::error::ApiError;
use crate::http::response::{line, list_with};
use crate::http::shares::Permit;

/// The placeholder that replaces a confidential value.
const REDACTED: &str = "<redacted>";

/// Maximum size of a response, or of one line of a stream, that can be redacted, in bytes.
const JSON_MAX: usize = 256 << 20;

/// The JSON keys whose values (strings or arrays of strings) are not confidential.
#[rustfmt::skip]
const PUBLIC_KEYS: &[&str] = &[
    // Identifiers and names.
    "ID", "Id", "id", "Name", "Names", "Hostname", "ServiceID", "NodeID", "NetworkID", "EndpointID", "ContainerID",
    "SecretID", "SecretName", "ConfigID", "ConfigName", "Kind", "Type", "Scope", "scope", "Driver", "Role", "Present",
    // Times.
    "Created", "CreatedAt", "UpdatedAt", "StartedAt", "FinishedAt", "CompletedAt", "Timestamp", "LastExecution",
    "Start", "End", "SystemTime", "LastTagTime", "NextRun", "ScheduledFor", "EndedAt",
    // States.
    "State", "Status", "DesiredState", "Message", "Health", "Availability", "Reachability", "LocalNodeState",
    "Warnings", "CanaryAnalysis", "Reason", "Service", "TaskID", "SkipReason", "Cause", "Progress", "Notes", "Label",
    "Waiting",
    // Problems and the paths between nodes.
    "Severity", "Since", "Next", "Leader", "Address", "Peer", "PeerID", "Route", "Endpoint", "Relay", "Problems",
    // The certificates of routes.
    "Host", "Issuer", "ExpiresAt", "NextAttemptAt", "Remedy", "Note",
    // Revisions.
    "Commit", "Images", "SecretNames", "ConfigNames",
    // Images.
    "Image", "ImageID", "ImageDigest", "from", "RepoTags", "RepoDigests", "Parent", "ParentId", "Layers",
    // Networks.
    "Addr", "Addresses", "NodeAddr", "IP", "IPAddress", "IPv4Address", "IPv6Address", "GlobalIPv6Address", "Gateway",
    "IPv6Gateway", "MacAddress", "Subnet", "IPRange", "DefaultAddrPool", "Aliases", "DNSNames", "NetworkMode",
    "Protocol", "PublishMode", "HostIp", "HostPort", "Hosts", "ExtraHosts", "Nameservers", "Search", "EndpointIP",
    "SandboxKey", "VIP", "Ports", "Host IP",
    // Mounts.
    "Source", "Target", "Destination", "Mountpoint", "Binds", "Mode", "Propagation", "Consistency", "Subpath", "UID",
    "GID", "LocalVolumes",
    // Process settings.
    "User", "Groups", "GroupAdd", "Dir", "WorkingDir", "StopSignal", "Isolation", "Runtime", "CapabilityAdd",
    "CapabilityDrop", "CapAdd", "CapDrop",
    // Scheduling and updates.
    "Constraints", "SpreadDescriptor", "Condition", "FailureAction", "Order",
    // Nodes and their certificates.
    "Architecture", "OS", "Os", "OSType", "Platform", "OperatingSystem", "KernelVersion", "EngineVersion",
    "ServerVersion", "CgroupDriver", "CgroupVersion", "DefaultRuntime", "DockerRootDir", "SecurityOptions", "Volume",
    "Network", "Log", "OSVersion", "TrustRoot", "CertIssuerSubject", "CertIssuerPublicKey",
];

const ERROR_KEYS: [&str; 2] = ["Err", "Error"];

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
    Ok(Response::from_parts(parts, Bytes::from_owner(HeldText { text, _permit: permit }).into()))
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
    ApiError::Cluster { message: format!("cannot redact the response: {error}"), retry: false }
}

/// Parses and redacts one JSON value.
fn parse(text: &[u8]) -> serde_json::Result<Value> {
    let mut value = serde_json::from_slice(text)?;
    Ok(if redact("", &mut value) { value } else { Value::Null })
}

/// Redacts `value`, which is stored under `key`. Returns `false` if the whole value must be removed.
fn redact(key: &str, value: &mut Value) -> bool {
    match (key, value) {
        (_, Value::Null | Value::Bool(_) | Value::Number(_)) | ("Labels", _) => {}
        (_, Value::String(text)) if text.is_empty() => {}
        ("JoinTokens", _) => return false,
        (_, Value::Array(items)) => items.retain_mut(|item| redact(key, item)),
        ("Attributes", Value::Object(attributes)) => redact_error(attributes, "error", "cause"),
        ("Options" | "DriverOpts" | "Sysctls", Value::Object(options)) => hide_options(options),
        ("LogConfig", Value::Object(log)) => log.retain(|key, value| match key.as_str() {
            "Config" => redact("Options", value),
            key => redact(key, value),
        }),
        (_, Value::Object(fields)) => {
            for key in ERROR_KEYS {
                redact_error(fields, key, "Cause");
            }
            fields.retain(|key, value| {
                (value.is_string() && ERROR_KEYS.contains(&key.as_str())) || redact(key, value)
            });
        }
        (_, Value::String(text)) => match redact_text(key, text) {
            Some(redacted) => *text = redacted,
            None => return false,
        },
    }
    true
}

/// Hides the values of driver options, except those of Docker's own network drivers.
fn hide_options(options: &mut serde_json::Map<String, Value>) {
    for (name, value) in options {
        if !name.starts_with("com.docker.network.") && *value != "" {
            *value = REDACTED.into();
        }
    }
}

/// Returns the part of a string that may be disclosed, or `None` if the string must be removed.
fn redact_text(key: &str, text: &str) -> Option<String> {
    match key {
        "Env" => {
            Some(text.split_once('=').map_or(REDACTED.to_owned(), |(name, _)| format!("{name}={REDACTED}")))
        }
        // Compose files often substitute passwords into commands, and a health check can print its arguments.
        "Command" | "Args" | "Cmd" | "Entrypoint" | "Path" | "Test" | "Output" => Some(REDACTED.to_owned()),
        // The action of a Docker Engine's exec event includes the command, as in `exec_start: sh -c …`.
        "Action" | "status" if text.starts_with("exec_") => text.split(':').next().map(str::to_owned),
        "Action" | "status" => Some(text.to_owned()),
        _ => PUBLIC_KEYS.contains(&key).then(|| text.to_owned()),
    }
}

/// Hides the error under `key`, unless the field `cause` shows that meshd has written all of it. Errors from a runtime can
/// quote commands and mount options.
fn redact_error(fields: &mut serde_json::Map<String, Value>, key: &str, cause: &str) {
    let shown = match fields.get(cause).and_then(|it| serde_json::from_value(it.clone()).ok()) {
        Some(
            TaskCause::Downloading
            | TaskCause::Orchestration
            | TaskCause::NodeDown
            | TaskCause::Exited
            | TaskCause::Killed,
        ) => {
            return;
        }
        Some(TaskCause::Unhealthy) => "task: unhealthy container",
        Some(TaskCause::Unknown) | None => REDACTED,
    };
    if let Some(error) = fields.get_mut(key).filter(|it| !it.is_null() && **it != "") {
        *error = shown.into();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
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
        assert_eq!(shown["Config"], json!({"Env": ["A=<redacted>", REDACTED], "Labels": {"Env": "public"}}));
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
        let chunks =
            ["{\"Action\":\"exec_start: login hun", "ter2\"}\n{\"Action\":\"health_status: healthy\"}\n"];
        let response = lines(Response::new(Body::from_stream(stream::iter(chunks.map(Ok::<_, io::Error>)))));
        let text = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(text, "{\"Action\":\"exec_start\"}\n{\"Action\":\"health_status: healthy\"}\n");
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
        assert!(to_bytes(lines(Response::new("hunter2\n".into())).into_body(), usize::MAX).await.is_err());
    }

    #[test]
    fn viewer_sees_why_a_job_has_failed() {
        let obstacle = serde_json::json!({"Reason": "TaskFailed", "TaskID": "a", "Cause": "Exited", "Error": "task: non-zero exit (1)"});
        assert_eq!(parse(obstacle.to_string().as_bytes()).unwrap(), obstacle);
    }
}
