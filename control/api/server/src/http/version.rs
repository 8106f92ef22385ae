//! API versions in request paths, such as `/v1.41/services`.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use mesh_api::{API_VERSION, MIN_API_VERSION};

/// The API version in a request's path. A request without one gets the newest version. Only the node that receives
/// the request knows the version.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientVersion(pub Option<(u16, u16)>);

impl ClientVersion {
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }

    /// Returns whether the client uses a version older than `1.minor`.
    pub fn is_before(self, minor: u16) -> bool {
        self.0.is_some_and(|version| version < (1, minor))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for ClientVersion {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.extensions))
    }
}

/// Splits `/v1.41/services` into `1.41` and `/services`.
pub fn split_version(path: &str) -> Option<(&str, &str)> {
    let (version, rest) = path.strip_prefix("/v")?.split_once('/')?;
    let numeric = !version.is_empty() && version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let start = path.len() - rest.len() - 1;
    numeric.then(|| (version, path.get(start..).unwrap_or("/")))
}

/// An API version that the server does not support. The range errors use Docker's wording.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("invalid API version {version}")]
    Malformed { version: String },
    #[error(
        "client version {version} is too old. Minimum supported API version is {MIN_API_VERSION}, please upgrade \
         your client to a newer version"
    )]
    TooOld { version: String },
    #[error("client version {version} is too new. Maximum supported API version is {API_VERSION}")]
    TooNew { version: String },
}

/// Fails if `version` is malformed or outside the supported range.
pub fn check_version(version: &str) -> Result<(), VersionError> {
    match version_number(version) {
        None => Err(VersionError::Malformed {
            version: version.to_owned(),
        }),
        number if number < version_number(MIN_API_VERSION) => Err(VersionError::TooOld {
            version: version.to_owned(),
        }),
        number if number > version_number(API_VERSION) => Err(VersionError::TooNew {
            version: version.to_owned(),
        }),
        Some(_) => Ok(()),
    }
}

/// Parses a version such as `1.41` into its major and minor numbers, for comparison.
pub fn version_number(text: &str) -> Option<(u16, u16)> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_api_version_prefix_is_stripped_from_path() {
        assert_eq!(split_version("/v1.41/services"), Some(("1.41", "/services")));
        assert_eq!(
            split_version("/v1.41/services/a/b"),
            Some(("1.41", "/services/a/b"))
        );
        for path in [
            "/services",
            "/version",
            "/volumes/v1",
            "/v1.41",
            "/mesh/v1/vips",
            "/vx/y",
        ] {
            assert_eq!(split_version(path), None, "{path}");
        }
    }

    #[test]
    fn unsupported_api_versions_are_rejected() {
        for version in ["1.24", "1.41", "1.50", API_VERSION] {
            assert_eq!(check_version(version), Ok(()), "{version}");
        }
        assert!(
            check_version("1.23")
                .unwrap_err()
                .to_string()
                .starts_with("client version 1.23 is too old")
        );
        assert!(
            check_version("1.99")
                .unwrap_err()
                .to_string()
                .starts_with("client version 1.99 is too new")
        );
        assert!(check_version("2.0").is_err());
        assert!(check_version("1").is_err());
    }
}
