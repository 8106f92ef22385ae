//! Logins at registries as docker's client has them: in `~/.docker/config.json`, which it and `meshctl` share, and in the
//! header `X-Registry-Auth` of requests.

mod config_file;

use std::fmt;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::{Deserialize, Serialize};

pub use self::config_file::{ConfigFile, ConfigFileError};

/// The header that a login travels in.
pub const HEADER: &str = "x-registry-auth";

/// The registry that is meant where an image names none.
pub const HUB: &str = "docker.io";

/// What docker's clients call that registry.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// Docker's clients do not agree on whether to pad.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A login at a registry: Docker's `AuthConfig`. What is not known is empty.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Login {
    /// Name of the user.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub username: String,
    /// Password, or an access token that stands for it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// What the registry gave in place of a password.
    #[serde(rename = "identitytoken", skip_serializing_if = "String::is_empty")]
    pub identity_token: String,
    /// A token that is shown to the registry as it is.
    #[serde(rename = "registrytoken", skip_serializing_if = "String::is_empty")]
    pub registry_token: String,
    /// The registry, as [`registry_of`] names it or as a URL.
    #[serde(rename = "serveraddress", skip_serializing_if = "String::is_empty")]
    pub registry: String,
}

/// For nobody's log.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({:?} at {:?})", self.username, self.registry)
    }
}

/// The header holds no login.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is no login: the base64 of a JSON object is expected")]
pub struct HeaderError;

impl Login {
    /// The value of [`HEADER`].
    pub fn to_header(&self) -> String {
        BASE64.encode(self.to_json())
    }

    /// Reads the value of [`HEADER`]; `None` when it says nothing, as clients do without a login.
    pub fn from_header(text: &str) -> Result<Option<Self>, HeaderError> {
        let text = text.trim().replace('+', "-").replace('/', "_");
        let json = BASE64.decode(text).map_err(|_| HeaderError)?;
        let json = String::from_utf8(json).map_err(|_| HeaderError)?;
        Self::from_json(&json)
    }

    /// As Docker writes it.
    pub fn to_json(&self) -> String {
        // A map of texts can always be written.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Reads what [`Login::to_json`] wrote; `None` when it says nothing.
    pub fn from_json(json: &str) -> Result<Option<Self>, HeaderError> {
        if json.is_empty() {
            return Ok(None);
        }
        let login: Option<Self> = serde_json::from_str(json).map_err(|_| HeaderError)?;
        let proofs =
            |login: &Self| [&login.password, &login.identity_token, &login.registry_token].map(String::len);
        Ok(login.filter(|login| proofs(login) != [0; 3]))
    }

    /// Says whose it is: one that does not was given for this image.
    #[must_use]
    pub fn for_image(mut self, image: &str) -> Self {
        if self.registry.is_empty() {
            registry_of(image).clone_into(&mut self.registry);
        }
        self
    }

    /// Whether the registry of this image may see it.
    pub fn is_for(&self, image: &str) -> bool {
        key_of(&self.registry) == key_of(registry_of(image))
    }
}

/// The registry of an image: what is before the first slash, if that looks like a host.
pub fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some(("index.docker.io", _)) | None => HUB,
        Some((host, _)) if host == "localhost" || host.contains(['.', ':']) => host,
        Some(_) => HUB,
    }
}

/// The host of a registry that may be given as a URL.
pub fn host_of(registry: &str) -> &str {
    let host = registry.trim_start_matches("https://").trim_start_matches("http://");
    host.split('/').next().unwrap_or_default()
}

/// A registry as docker's clients call it: by its host, whatever URL it was given as.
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
    fn a_login_passes_through_its_header_and_is_not_shown() {
        let login = Login { username: "ann".into(), password: "hunter2?>".into(), ..Login::default() };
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
    fn a_login_is_for_its_own_registry_alone() {
        let login = |registry: &str| Login { registry: registry.into(), ..Login::default() };
        for (registry, image) in [
            ("", "nginx"),
            ("https://index.docker.io/v1/", "nginx:1"),
            ("reg.example:5000", "reg.example:5000/app:1"),
            ("https://reg.example/v2/", "reg.example/app"),
        ] {
            assert!(login(registry).is_for(image), "{registry} {image}");
        }
        assert!(login("").for_image("reg.example/app").is_for("reg.example/app"));
        for (registry, image) in [("docker.io", "evil.example/app"), ("reg.example:5000", "reg.example/app")]
        {
            assert!(!login(registry).is_for(image), "{registry} {image}");
        }
    }

    #[test]
    fn an_images_registry_is_its_host() {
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
