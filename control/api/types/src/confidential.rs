//! Decides which values of the API's JSON are confidential. Viewers do not receive them, and `stack diff` does not print them.
//!
//! A string is kept only if its key is in `PUBLIC_KEYS`, so a new field is hidden until it is listed there. Numbers,
//! booleans and empty strings are always kept.

use serde_json::Value;

use crate::engine::task::TaskCause;

/// The placeholder that replaces a confidential value.
pub const REDACTED: &str = "<redacted>";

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

/// Redacts `value`, which is stored under `key`. Returns `false` if the whole value must be removed.
pub fn redact(key: &str, value: &mut Value) -> bool {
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
        "Env" => Some(
            text.split_once('=')
                .map_or(REDACTED.to_owned(), |(name, _)| format!("{name}={REDACTED}")),
        ),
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
    let shown = match fields
        .get(cause)
        .and_then(|it| serde_json::from_value(it.clone()).ok())
    {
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
