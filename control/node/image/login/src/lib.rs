//! Registry credentials in Docker's formats.
//!
//! `meshctl` shares `~/.docker/config.json` with the Docker CLI ([`ConfigFile`]), and sends a [`Login`] to the daemon
//! in the `X-Registry-Auth` header. The registry client in `mesh_image` uses the credentials to pull images.
//!
//! # Example
//!
//! ```no_run
//! use mesh_login::{ConfigFile, HEADER};
//!
//! if let Ok(Some(login)) = ConfigFile::of_user().find("registry.example/app:1") {
//!     let header = (HEADER, login.to_header());
//! }
//! ```

mod config_file;

use std::fmt;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::{Deserialize, Serialize};

pub use self::config_file::{ConfigFile, ConfigFileError};

/// Name of the HTTP header that carries registry credentials.
pub const HEADER: &str = "x-registry-auth";

/// The default registry, for image references that specify none.
pub const HUB: &str = "docker.io";

/// Key under which Docker clients store the credentials for Docker Hub.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// URL-safe base64 that accepts padded and unpadded input, because Docker clients send both.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Credentials for a registry, in the format of Docker's `AuthConfig`. Unset fields are empty.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Login {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub username: String,
    /// Password or personal access token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// OAuth refresh token that the registry issued in place of a password.
    #[serde(rename = "identitytoken", skip_serializing_if = "String::is_empty")]
    pub identity_token: String,
    /// Bearer token that is sent to the registry unchanged.
    #[serde(rename = "registrytoken", skip_serializing_if = "String::is_empty")]
    pub registry_token: String,
    /// Address of the registry: either a URL, or a host with an optional port.
    #[serde(rename = "serveraddress", skip_serializing_if = "String::is_empty")]
    pub registry: String,
}

/// Omits the password and tokens, so that they cannot end up in logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({:?} at {:?})", self.username, self.registry)
    }
}

/// An error for malformed registry credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid registry credentials: expected a base64-encoded JSON object")]
pub struct HeaderError;

impl Login {
    /// Encodes the credentials as the value of [`HEADER`].
    pub fn to_header(&self) -> String {
        BASE64.encode(self.to_json())
    }

    /// Decodes the value of [`HEADER`]. Returns `None` if it has no password or token, as when a client is not logged
    /// in. Fails if it is not base64-encoded JSON.
    pub fn from_header(text: &str) -> Result<Option<Self>, HeaderError> {
        let text = text.trim().replace('+', "-").replace('/', "_");
        let json = BASE64.decode(text).map_err(|_| HeaderError)?;
        let json = String::from_utf8(json).map_err(|_| HeaderError)?;
        Self::from_json(&json)
    }

    /// Serializes the credentials in Docker's JSON format.
    pub fn to_json(&self) -> String {
        // Serializing a struct of strings cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the output of [`Login::to_json`]. Returns `None` if the input is empty or has no password or token. Fails
    /// on invalid JSON.
    pub fn from_json(json: &str) -> Result<Option<Self>, HeaderError> {
        if json.is_empty() {
            return Ok(None);
        }
        let login: Option<Self> = serde_json::from_str(json).map_err(|_| HeaderError)?;
        let proofs =
            |login: &Self| [&login.password, &login.identity_token, &login.registry_token].map(String::len);
        Ok(login.filter(|login| proofs(login) != [0; 3]))
    }

    /// Returns the login that a service has stored as `json`. A login that cannot be parsed counts as none.
    pub fn from_stored(json: &str) -> Option<Self> {
        Self::from_json(json).ok().flatten()
    }

    /// Sets `registry` to the registry of `image`, unless it is already set.
    #[must_use]
    pub fn for_image(mut self, image: &str) -> Self {
        if self.registry.is_empty() {
            registry_of(image).clone_into(&mut self.registry);
        }
        self
    }

    /// Returns whether these credentials belong to the registry of `image` and may be sent there.
    pub fn is_for(&self, image: &str) -> bool {
        key_of(&self.registry) == key_of(registry_of(image))
    }
}

/// Returns the registry of an image reference: the part before the first slash if it looks like a host, and otherwise
/// [`HUB`].
pub fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some(("index.docker.io", _)) | None => HUB,
        Some((host, _)) if host == "localhost" || host.contains(['.', ':']) => host,
        Some(_) => HUB,
    }
}

/// Returns the host and port of a registry that may be given as a URL.
pub fn host_of(registry: &str) -> &str {
    let host = registry
        .trim_start_matches("https://")
        .trim_start_matches("http://");
    host.split('/').next().unwrap_or_default()
}

/// Returns the key under which Docker's `config.json` stores a registry's credentials. The key is the registry's host,
/// except that Docker Hub uses `HUB_KEY`.
fn key_of(registry: &str) -> String {
    match host_of(registry) {
        "" | HUB | "index.docker.io" | "registry-1.docker.io" => HUB_KEY.to_owned(),
        host => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_survive_header_encoding_and_debug_output_omits_password() {
        let login = Login {
            username: "ann".into(),
            password: "hunter2?>".into(),
            ..Login::default()
        };
        let header = login.to_header();
        assert_eq!(Login::from_header(&header), Ok(Some(login.clone())));
        let others = header.trim_end_matches('=').replace('-', "+").replace('_', "/");
        assert_eq!(Login::from_header(&others), Ok(Some(login.clone())));
        assert_eq!(format!("{login:?}"), "Login(\"ann\" at \"\")");
        for nothing in ["", "e30=", "bnVsbA=="] {
            assert_eq!(Login::from_header(nothing), Ok(None), "{nothing}");
        }
        for wrong in ["?", "eA==", "Ingi"] {
            assert_eq!(Login::from_header(wrong), Err(HeaderError), "{wrong}");
        }
    }

    #[test]
    fn credentials_apply_only_to_images_from_same_registry() {
        let login = |registry: &str| Login {
            registry: registry.into(),
            ..Login::default()
        };
        for (registry, image) in [
            ("", "nginx"),
            ("https://index.docker.io/v1/", "nginx:1"),
            ("reg.example:5000", "reg.example:5000/app:1"),
            ("https://reg.example/v2/", "reg.example/app"),
        ] {
            assert!(login(registry).is_for(image), "{registry} {image}");
        }
        assert!(login("").for_image("reg.example/app").is_for("reg.example/app"));
        for (registry, image) in [
            ("docker.io", "evil.example/app"),
            ("reg.example:5000", "reg.example/app"),
        ] {
            assert!(!login(registry).is_for(image), "{registry} {image}");
        }
    }

    #[test]
    fn registry_is_taken_from_image_name_and_defaults_to_docker_hub() {
        for (image, registry) in [
            ("nginx:1", HUB),
            ("team/app", HUB),
            ("index.docker.io/team/app", HUB),
            ("docker.io/team/app", HUB),
            ("reg.example:5000/app:1", "reg.example:5000"),
            ("localhost/app", "localhost"),
        ] {
            assert_eq!(registry_of(image), registry, "{image}");
        }
    }
}
