//! Expands the short syntax for mounts: `data:/data`, `./conf:/etc/conf:ro`, `/cache`.

use serde_json::{Value, json};

use crate::error::ComposeError;

/// The bind propagation modes.
const PROPAGATIONS: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];

/// Expands a mount in short syntax (`[SOURCE:]TARGET[:OPTIONS]`) into a long-syntax mapping. Fails if a colon-separated
/// part is empty, there are more than three parts, or an option is unknown.
pub fn parse_short(text: &str) -> Result<Value, ComposeError> {
    let invalid = |reason: &str| ComposeError::invalid(format!("invalid spec: {text}: {reason}"));
    let parts = if text.len() > 2 {
        split(text)
    } else {
        vec![text.to_owned()]
    };
    if parts.iter().any(String::is_empty) {
        return Err(invalid("empty section between colons"));
    }
    let (source, target, options) = match parts.as_slice() {
        [target] => return Ok(json!({"type": "volume", "target": target})),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options.as_str()),
        _ => return Err(invalid("too many colons")),
    };
    let kind = if is_path(source) { "bind" } else { "volume" };
    let mut mount = json!({"type": kind, "source": source, "target": target});
    if source.starts_with(['/', '~']) {
        mount["bind"] = json!({"create_host_path": true});
    }
    for option in options.split(',') {
        match option {
            "ro" => mount["read_only"] = true.into(),
            "nocopy" => mount["volume"] = json!({"nocopy": true}),
            option if PROPAGATIONS.contains(&option) => mount["bind"]["propagation"] = option.into(),
            "z" | "Z" if kind == "bind" => mount["bind"]["selinux"] = option.into(),
            // Ignore these options. `rw` is the default, volumes need no SELinux relabelling, and the consistency modes
            // have no effect on Linux.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            _ => {
                return Err(invalid(&format!(
                    "unknown option {option:?}; use ro, rw, nocopy or a propagation mode"
                )));
            }
        }
    }
    Ok(mount)
}

/// Splits `text` at colons, except after the drive letter of a Windows path that has a target (`C:\a:/a`). Unlike in
/// Docker, `d:/data` mounts the volume `d`.
fn split(text: &str) -> Vec<String> {
    let mut parts: Vec<_> = text.split(':').map(str::to_owned).collect();
    if matches!(parts.as_slice(), [drive, _, target, ..] if is_drive(drive) && target.starts_with('/')) {
        parts[1] = parts[..2].join(":");
        parts.remove(0);
    }
    parts
}

fn is_drive(part: &str) -> bool {
    let mut letters = part.chars();
    letters.next().is_some_and(char::is_alphabetic) && letters.next().is_none()
}

/// Returns whether a mount source is a host path rather than a volume name.
fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/', '~'])
        || source.starts_with(r"\\")
        || source.split_once(':').is_some_and(|(drive, _)| is_drive(drive))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from the Docker CLI. The exceptions are the error message for an empty string, and
    /// `create_host_path`, which `docker compose` sets.
    #[test]
    fn short_mount_syntax_has_same_meaning_as_in_docker() {
        for (text, mount) in [
            ("/", json!({"type": "volume", "target": "/"})),
            ("/cache", json!({"type": "volume", "target": "/cache"})),
            (
                "data:/data",
                json!({"type": "volume", "source": "data", "target": "/data"}),
            ),
            (
                "data:/data:ro,nocopy,z",
                json!({"type": "volume", "source": "data", "target": "/data", "read_only": true,
                    "volume": {"nocopy": true}}),
            ),
            (
                "./a:/a:rw,rshared",
                json!({"type": "bind", "source": "./a", "target": "/a", "bind": {"propagation": "rshared"}}),
            ),
            (
                "~/a:/a",
                json!({"type": "bind", "source": "~/a", "target": "/a", "bind": {"create_host_path": true}}),
            ),
            (
                r"C:\a:/a",
                json!({"type": "bind", "source": r"C:\a", "target": "/a"}),
            ),
        ] {
            assert_eq!(parse_short(text), Ok(mount), "{text}");
        }
        for (text, reason) in [
            ("", "invalid spec: : empty section between colons"),
            (":/b", "invalid spec: :/b: empty section between colons"),
            (
                "data:/data:",
                "invalid spec: data:/data:: empty section between colons",
            ),
            ("aa:/b:ro:x", "invalid spec: aa:/b:ro:x: too many colons"),
        ] {
            assert_eq!(parse_short(text), Err(ComposeError::invalid(reason)));
        }
    }

    #[test]
    fn volume_name_can_be_one_letter() {
        for text in ["d:/data", "d:/data:rw"] {
            assert_eq!(
                parse_short(text),
                Ok(json!({"type": "volume", "source": "d", "target": "/data"}))
            );
        }
    }
}
