//! Reads and writes the credentials in the Docker CLI's `config.json`. Other settings in the file are preserved.

use std::env;
use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use docker_credential::{CredentialRetrievalError, DockerCredential, get_credential_from_reader};
use serde_json::{Map, Value, json};

use super::{Login, key_of, registry_of};

/// The output of a credential helper that has no login for a registry (docker/docker-credential-helpers,
/// `credentials/error.go`).
const HELPER_HAS_NO_LOGIN: &str = "credentials not found in native keychain";

/// An error in reading or updating `config.json`.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    /// An I/O operation failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Access {
        /// The file operation that failed, as a verb that follows "cannot" in the message.
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The file is not a valid JSON object.
    #[error("cannot parse {}: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    /// The credential helper that the file names cannot be run, or has failed.
    #[error("docker-credential-{helper} {reason}; repair it, or remove it from {}", path.display())]
    HelperFailed {
        helper: String,
        path: PathBuf,
        reason: String,
    },
    /// A Docker credential helper manages the credentials, so this crate cannot change them.
    #[error("registry credentials are managed by docker-credential-{helper} (configured in {}); use `docker \
         login` and `docker logout` instead", path.display())]
    Helper {
        /// Name of the helper, without the `docker-credential-` prefix.
        helper: String,
        /// Path of the Docker `config.json` that configures the credential helper.
        path: PathBuf,
    },
}

/// The path of a Docker `config.json`. The file does not have to exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFile(PathBuf);

impl ConfigFile {
    /// Returns the current user's `config.json`, which is in `$DOCKER_CONFIG` or `~/.docker`. If `HOME` is unset, which
    /// is common for a daemon, the home directory is assumed to be `/root`.
    pub fn of_user() -> Self {
        let home = || PathBuf::from(env::var_os("HOME").unwrap_or_else(|| "/root".into())).join(".docker");
        let dir = env::var_os("DOCKER_CONFIG").map_or_else(home, PathBuf::from);
        Self::at(dir.join("config.json"))
    }

    /// Returns a handle for the file at `path`.
    pub fn at(path: PathBuf) -> Self {
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the credentials for the registry of `image`, if there are any. This call blocks, and may run the
    /// configured credential helper. Fails if the file is unreadable or damaged, or if the helper is missing or fails.
    pub fn find(&self, image: &str) -> Result<Option<Login>, ConfigFileError> {
        let registry = registry_of(image);
        let key = key_of(registry);
        let mut config = self.read()?;
        let helper = helper_for(&config, &key).map(str::to_owned);
        // Docker prefers a helper to the file's own entries, and the library prefers the entries to `credsStore`.
        if helper.is_some() {
            config.remove("auths");
        } else if config.get("credsStore").is_some_and(Value::is_string) {
            config.remove("credsStore");
        }
        let text = Value::Object(config).to_string();
        let login = Login {
            registry: registry.to_owned(),
            ..Login::default()
        };
        match (get_credential_from_reader(text.as_bytes(), &key), helper) {
            (Ok(DockerCredential::IdentityToken(identity_token)), _) => Ok(Some(Login {
                identity_token,
                ..login
            })),
            // Some helpers report a missing login as an empty one.
            (Ok(DockerCredential::UsernamePassword(username, password)), _) => Ok(Some(Login {
                username,
                password,
                ..login
            })
            .filter(|it| !it.password.is_empty())),
            (Err(CredentialRetrievalError::NoCredentialConfigured), _) => Ok(None),
            (Err(CredentialRetrievalError::HelperFailure { stdout, .. }), _)
                if stdout.trim() == HELPER_HAS_NO_LOGIN =>
            {
                Ok(None)
            }
            (Err(error), Some(helper)) => Err(ConfigFileError::HelperFailed {
                helper,
                path: self.0.clone(),
                reason: helper_failure(&error),
            }),
            (Err(_), None) => Err(ConfigFileError::Damaged {
                path: self.0.clone(),
                reason: format!("the entry for {registry} or a credential helper's name is invalid"),
            }),
        }
    }

    /// Stores credentials, replacing any for the same registry. Fails if a credential helper is configured, or if the
    /// file cannot be read, parsed or written.
    pub fn store(&self, login: &Login) -> Result<(), ConfigFileError> {
        let key = key_of(&login.registry);
        let mut config = self.read()?;
        self.refuse_helper(&config, &key)?;
        let auth = STANDARD.encode(format!("{}:{}", login.username, login.password));
        let entry = match login.identity_token.as_str() {
            "" => json!({"auth": auth}),
            token => json!({"auth": STANDARD.encode(format!("{}:", login.username)), "identitytoken": token}),
        };
        let logins = config.entry("auths").or_insert_with(|| json!({}));
        match logins.as_object_mut() {
            Some(logins) => drop(logins.insert(key, entry)),
            None => *logins = json!({key: entry}),
        }
        self.write(&config)
    }

    /// Removes the credentials for a registry, and returns whether there were any. Fails if a credential helper is
    /// configured, or if the file cannot be read, parsed or written.
    pub fn remove(&self, registry: &str) -> Result<bool, ConfigFileError> {
        let key = key_of(registry);
        let mut config = self.read()?;
        self.refuse_helper(&config, &key)?;
        let logins = config.get_mut("auths").and_then(Value::as_object_mut);
        let known = logins.is_some_and(|logins| logins.remove(&key).is_some());
        if known {
            self.write(&config)?;
        }
        Ok(known)
    }

    fn refuse_helper(&self, config: &Map<String, Value>, key: &str) -> Result<(), ConfigFileError> {
        let Some(helper) = helper_for(config, key) else {
            return Ok(());
        };
        Err(ConfigFileError::Helper {
            helper: helper.to_owned(),
            path: self.0.clone(),
        })
    }

    fn read(&self) -> Result<Map<String, Value>, ConfigFileError> {
        let damaged = |error: serde_json::Error| ConfigFileError::Damaged {
            path: self.0.clone(),
            reason: error.to_string(),
        };
        match mesh_text::read_file(&self.0).and_then(mesh_text::intact) {
            // Docker's CLI accepts an empty file.
            Ok(text) if text.trim_ascii().is_empty() => Ok(Map::new()),
            Ok(text) => serde_json::from_str(&text).map_err(damaged),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Map::new()),
            Err(source) => Err(ConfigFileError::Access {
                doing: "read",
                path: self.0.clone(),
                source,
            }),
        }
    }

    /// Replaces the file atomically. Only the owner can read the new file.
    fn write(&self, config: &Map<String, Value>) -> Result<(), ConfigFileError> {
        let write = || -> io::Result<()> {
            // Follow a symlink, so that its target is replaced instead of the link.
            let path = fs::canonicalize(&self.0).unwrap_or_else(|_| self.0.clone());
            let dir = path.parent().unwrap_or(Path::new("/"));
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            // `NamedTempFile` creates the file with mode 0600, so other users can never read the credentials.
            let mut draft = tempfile::NamedTempFile::new_in(dir)?;
            draft.write_all(&serde_json::to_vec_pretty(config)?)?;
            draft.persist(&path)?;
            Ok(())
        };
        write().map_err(|source| ConfigFileError::Access {
            doing: "write",
            path: self.0.clone(),
            source,
        })
    }
}

/// Returns the name of the credential helper that `config` sets for the registry with this `key`.
fn helper_for<'a>(config: &'a Map<String, Value>, key: &str) -> Option<&'a str> {
    let own = config.get("credHelpers").and_then(|helpers| helpers.get(key));
    own.or_else(|| config.get("credsStore"))?
        .as_str()
        .filter(|helper| !helper.is_empty())
}

/// Describes the failure of a credential helper, as the predicate of a sentence.
fn helper_failure(error: &CredentialRetrievalError) -> String {
    match error {
        CredentialRetrievalError::HelperFailure { stdout, stderr, .. } => {
            // A helper reports its errors on standard output, where it also prints the login.
            let stdout = if stdout.contains("Secret") { "" } else { stdout };
            let message = stdout
                .lines()
                .chain(stderr.lines())
                .find(|line| !line.trim().is_empty());
            format!(
                "has failed: {:?}",
                message.unwrap_or_default().chars().take(200).collect::<String>()
            )
        }
        CredentialRetrievalError::HelperCommunicationError => {
            "is not on PATH, or has ended without reading its input".to_owned()
        }
        _ => "has printed an invalid response".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn login(registry: &str, username: &str, password: &str) -> Login {
        Login {
            username: username.into(),
            password: password.into(),
            registry: registry.into(),
            ..Login::default()
        }
    }

    #[test]
    fn credentials_are_stored_per_registry_in_owner_only_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = ConfigFile::at(dir.path().join(".docker/config.json"));
        assert_eq!(file.find("nginx").unwrap(), None);
        file.store(&login("", "bob", "x")).unwrap();
        file.store(&login("https://reg.example:5000/v2/", "ann", "old"))
            .unwrap();
        file.store(&login("reg.example:5000", "ann", "se:cret")).unwrap();
        for image in ["nginx:1", "team/app:1", "docker.io/library/nginx:1"] {
            assert_eq!(
                file.find(image).unwrap(),
                Some(login("docker.io", "bob", "x")),
                "{image}"
            );
        }
        assert_eq!(
            file.find("reg.example:5000/app").unwrap(),
            Some(login("reg.example:5000", "ann", "se:cret"))
        );
        assert_eq!(file.find("other.example/app").unwrap(), None);
        assert_eq!(
            fs::metadata(file.path()).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert!(file.remove("reg.example:5000").unwrap());
        assert!(!file.remove("reg.example:5000").unwrap());
        assert_eq!(file.find("reg.example:5000/app").unwrap(), None);
        assert_eq!(
            fs::read_dir(dir.path().join(".docker")).unwrap().count(),
            1,
            "no temporary file remains"
        );
    }

    #[test]
    fn login_keeps_other_settings_and_fails_if_credential_helper_is_configured() {
        let dir = tempfile::tempdir().unwrap();
        let file = ConfigFile::at(dir.path().join("config.json"));
        let text =
            r#"{"auths":{"reg.example":{"auth":"YW5uOg==","identitytoken":"tok"}},"detachKeys":"ctrl-x"}"#;
        fs::write(file.path(), text).unwrap();
        assert_eq!(
            file.find("reg.example/app").unwrap().unwrap().identity_token,
            "tok"
        );
        file.store(&login("other.example", "bob", "x")).unwrap();
        let config = file.read().unwrap();
        assert_eq!(config["detachKeys"], "ctrl-x");
        assert_eq!(config["auths"]["reg.example"]["identitytoken"], "tok");
        for text in [
            r#"{"credsStore":"pass"}"#,
            r#"{"credHelpers":{"other.example":"pass"}}"#,
        ] {
            fs::write(file.path(), text).unwrap();
            let refused = file
                .store(&login("other.example", "bob", "x"))
                .unwrap_err()
                .to_string();
            assert!(
                refused.starts_with("registry credentials are managed by docker-credential-pass"),
                "{refused}"
            );
            assert_eq!(fs::read_to_string(file.path()).unwrap(), text);
        }
    }

    #[test]
    fn damaged_file_and_missing_helper_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = ConfigFile::at(dir.path().join("config.json"));
        for (text, expected) in [
            (r#"{"auths": {},}"#, "config.json: trailing comma at line 1"),
            (
                r#"{"auths": {"reg.example": {"auth": "?"}}}"#,
                "the entry for reg.example or",
            ),
            (
                r#"{"credsStore": ["pass"]}"#,
                "a credential helper's name is invalid",
            ),
            (
                r#"{"credsStore": "nosuch"}"#,
                "docker-credential-nosuch is not on PATH",
            ),
            (
                r#"{"credHelpers": {"reg.example": "nosuch"}}"#,
                "docker-credential-nosuch is not on PATH",
            ),
        ] {
            fs::write(file.path(), text).unwrap();
            let error = file.find("reg.example/app").unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        for text in [
            "",
            r#"{"credsStore": "", "auths": {"reg.example": {}}}"#,
            r#"{"credHelpers": {"a.b": "nosuch"}}"#,
        ] {
            fs::write(file.path(), text).unwrap();
            assert_eq!(file.find("reg.example/app").unwrap(), None, "{text}");
        }
    }
}
