//! Validation, normalisation and matching of image references.

pub mod source;

/// Maximum length of an image reference, in bytes.
const REFERENCE_MAX: usize = 512;

/// The error returned when a string is not a valid image reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid reference format: {text:?}")]
pub struct ImageError {
    /// The invalid input, truncated to 128 characters.
    pub text: String,
}

/// Validates a reference of the form `[HOST[:PORT]/]NAME[:TAG][@DIGEST]`, and appends `:latest` if it has neither a tag
/// nor a digest.
pub fn normalize(text: &str) -> Result<String, ImageError> {
    let refused = || ImageError {
        text: text.chars().take(128).collect(),
    };
    let (rest, digest) = text
        .split_once('@')
        .map_or((text, None), |(rest, digest)| (rest, Some(digest)));
    // A colon after the last slash starts the tag. An earlier colon starts the registry's port.
    let tag_at = rest
        .rfind(':')
        .filter(|colon| rest.rfind('/').is_none_or(|slash| slash < *colon));
    let (name, tag) = tag_at.map_or((rest, None), |at| (&rest[..at], Some(&rest[at + 1..])));
    let is_valid = text.len() <= REFERENCE_MAX
        && is_valid_name(name)
        && tag.is_none_or(is_valid_tag)
        && digest.is_none_or(is_valid_digest);
    match (is_valid, tag, digest) {
        (false, ..) => Err(refused()),
        (true, None, None) => Ok(format!("{text}:latest")),
        (true, ..) => Ok(text.to_owned()),
    }
}

/// Returns `reference` without a prefix that names Docker Hub. Image stores list their images in this form.
pub fn familiar(reference: &str) -> &str {
    let prefixes = [
        "docker.io/library/",
        "index.docker.io/library/",
        "docker.io/",
        "index.docker.io/",
    ];
    prefixes
        .iter()
        .find_map(|prefix| reference.strip_prefix(prefix))
        .unwrap_or(reference)
}

/// Returns whether `reference` identifies `image`. `image` has the form `NAME:TAG[@ID]`. `reference` may be a name with
/// a tag, an image ID or a prefix of an image ID.
pub fn matches_reference(image: &str, reference: &str) -> bool {
    let (name, id) = image.split_once('@').unwrap_or((image, ""));
    let wanted = reference.split_once('@').map_or(reference, |(_, id)| id);
    let digits = wanted.strip_prefix("sha256:").unwrap_or(wanted);
    let by_id = !digits.is_empty() && id.trim_start_matches("sha256:").starts_with(digits);
    by_id || normalize(reference).is_ok_and(|reference| reference == name)
}

/// Returns the reference `image` without its tag and digest.
pub fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    name.rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .map_or(name, |(name, _)| name)
}

fn is_valid_name(name: &str) -> bool {
    let (host, path) = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (Some(host), path),
        _ => (None, name),
    };
    host.is_none_or(is_valid_host) && path.split('/').all(is_valid_component)
}

fn is_valid_host(host: &str) -> bool {
    let (name, port) = host
        .split_once(':')
        .map_or((host, None), |(name, port)| (name, Some(port)));
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
    let edge = |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric());
    let edges = edge(name.bytes().next()) && edge(name.bytes().last());
    edges && name.bytes().all(inner) && port.is_none_or(|port| port.parse::<u16>().is_ok())
}

fn is_valid_component(part: &str) -> bool {
    let edge = |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let inner =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_' | b'.');
    edge(part.bytes().next()) && edge(part.bytes().last()) && part.bytes().all(inner) && !part.contains("..")
}

fn is_valid_tag(tag: &str) -> bool {
    let first = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let inner = |byte: u8| first(byte) || matches!(byte, b'-' | b'.');
    tag.len() <= 128 && tag.bytes().next().is_some_and(first) && tag.bytes().all(inner)
}

fn is_valid_digest(digest: &str) -> bool {
    let hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    digest
        .strip_prefix("sha256:")
        .is_some_and(|rest| rest.len() == 64 && rest.bytes().all(hex))
}

/// Converts the kernel's name for a CPU architecture, such as `x86_64`, to the name that images use, such as `amd64`.
pub fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::{matches_reference, normalize};

    #[test]
    fn missing_tag_defaults_to_latest() {
        let digest = format!("a@sha256:{}", "0".repeat(64));
        for (text, expected) in [
            ("nginx", "nginx:latest"),
            ("mesh/whoami:1", "mesh/whoami:1"),
            ("mesh/whoami", "mesh/whoami:latest"),
            ("localhost:5000/a/b", "localhost:5000/a/b:latest"),
            ("ghcr.io/a/b:v1.2", "ghcr.io/a/b:v1.2"),
            (digest.as_str(), digest.as_str()),
        ] {
            assert_eq!(normalize(text).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn image_can_be_referenced_by_name_or_id_prefix() {
        let id = format!("sha256:{}", "ab12".repeat(16));
        let pinned = format!("app:1@{id}");
        for reference in ["app:1", "ab12", "sha256:ab12ab", id.as_str(), pinned.as_str()] {
            assert!(matches_reference(&pinned, reference), "{reference}");
        }
        for reference in ["app", "app:2", "b12", "", "sha256:", "ap"] {
            assert!(!matches_reference(&pinned, reference), "{reference}");
        }
        assert!(matches_reference("mesh/whoami:latest", "mesh/whoami"));
        assert!(!matches_reference("mesh/whoami:latest", "ab12"));
    }

    #[test]
    fn normalize_rejects_malformed_references() {
        let long = "a".repeat(600);
        for text in [
            "",
            ":1",
            "a:",
            "A",
            "a//b",
            "a b",
            "-a",
            "a:b c",
            "a@sha256:1",
            "a/",
            "../a",
            "h:99999/a",
            &long,
        ] {
            assert!(normalize(text).is_err(), "{text}");
        }
    }
}
