//! Named endpoints, which meshctl shares with Docker's CLI by using the same files.
//!
//! meshctl keeps its own selection of the current context. Docker's current context usually points to a Docker Engine,
//! and meshctl must not send cluster commands there by accident.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use mesh_login::ConfigFile;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::endpoint::{DEFAULT_HOST, Endpoint, tls_files_in};
use crate::error::CliError;
use crate::output::file::OutputFile;

/// The name of the built-in context, which selects the local socket.
pub const DEFAULT_CONTEXT: &str = "default";

/// A context's `meta.json`, in Docker's format.
#[derive(Debug)]
pub struct Context(pub Value);

impl Context {
    pub fn new(name: &str, description: &str, host: &str) -> Self {
        Self(json!({
            "Name": name,
            "Metadata": {"Description": description},
            "Endpoints": {"docker": {"Host": host, "SkipTLSVerify": false}},
        }))
    }

    pub fn name(&self) -> &str {
        self.0["Name"].as_str().unwrap_or_default()
    }

    pub fn description(&self) -> &str {
        self.0["Metadata"]["Description"].as_str().unwrap_or_default()
    }

    pub fn host(&self) -> &str {
        self.0["Endpoints"]["docker"]["Host"].as_str().unwrap_or_default()
    }
}

/// The contexts in Docker's configuration directory.
#[derive(Debug)]
pub struct ContextStore(PathBuf);

impl ContextStore {
    /// Returns the store in `$DOCKER_CONFIG`, or in `~/.docker`.
    pub fn of_user() -> Self {
        Self(ConfigFile::of_user().path().with_file_name(""))
    }

    /// Returns the name of the context that `MESH_CONTEXT` or `meshctl context use` has selected.
    pub fn current(&self) -> Result<String, CliError> {
        match std::env::var("MESH_CONTEXT") {
            Ok(name) if !name.is_empty() => Ok(name),
            _ => self.selected(),
        }
    }

    fn selected(&self) -> Result<String, CliError> {
        let path = self.selection_file();
        // Use the default context if the file is missing or its directory is inaccessible, as can happen after `su`.
        if !path.exists() {
            return Ok(DEFAULT_CONTEXT.to_owned());
        }
        Ok(mesh_text::read_file(&path)
            .map_err(unreadable(&path))?
            .trim()
            .to_owned())
    }

    /// Makes `name` the current context. Fails if meshctl cannot use that context.
    pub fn select(&self, name: &str) -> Result<(), CliError> {
        self.endpoint(name)?;
        write_private(&self.selection_file(), format!("{name}\n").as_bytes())
    }

    /// Reads a context. Fails if it does not exist or is corrupt.
    pub fn get(&self, name: &str) -> Result<Context, CliError> {
        if name == DEFAULT_CONTEXT {
            return Ok(Context::new(name, "The meshd on this machine", DEFAULT_HOST));
        }
        let dir = self.dir("meta", name);
        if !dir.exists() {
            return Err(CliError::NoSuch {
                kind: "context",
                name: name.to_owned(),
            });
        }
        read(&dir)
    }

    /// Returns the default context, followed by the stored contexts in the order of their names.
    pub fn list(&self) -> Result<Vec<Context>, CliError> {
        let (dir, mut contexts) = (self.0.join("contexts/meta"), Vec::new());
        if dir.exists() {
            for entry in fs::read_dir(&dir).map_err(unreadable(&dir))? {
                contexts.push(read(&entry.map_err(unreadable(&dir))?.path())?);
            }
        }
        contexts.sort_by(|one, other| one.name().cmp(other.name()));
        contexts.insert(0, self.get(DEFAULT_CONTEXT)?);
        Ok(contexts)
    }

    /// Returns the endpoint of a context. Fails if the context does not exist or meshctl cannot use it.
    pub fn endpoint(&self, name: &str) -> Result<Endpoint, CliError> {
        let context = self.get(name)?;
        if context.0["Endpoints"]["docker"]["SkipTLSVerify"] == true {
            return Err(CliError::Failed(format!(
                "context {name} sets skip-tls-verify, which meshctl does not support; create the context with ca=FILE"
            )));
        }
        let dir = self.dir("tls", name).join("docker");
        Endpoint::new(context.host(), dir.exists().then(|| tls_files_in(&dir)).as_ref())
    }

    /// Stores a new context with a copy of its certificates and key. Fails if the name is invalid or taken, or if
    /// meshctl could not use the context.
    pub fn create(&self, context: &Context, tls_files: Option<&[PathBuf; 3]>) -> Result<(), CliError> {
        let name = context.name();
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || "_.+-".contains(it);
        if name.len() < 2 || !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_allowed) {
            let expected = "use at least two letters, digits or _.+- and start with a letter or digit";
            return Err(CliError::Usage(format!(
                "invalid context name {name:?}: {expected}"
            )));
        }
        if name == DEFAULT_CONTEXT || self.dir("meta", name).exists() {
            return Err(CliError::Failed(format!("context {name} already exists")));
        }
        Endpoint::new(context.host(), tls_files)?;
        let copies = tls_files_in(&self.dir("tls", name).join("docker"));
        for (source, copy) in tls_files.into_iter().flatten().zip(&copies) {
            write_private(
                copy,
                mesh_text::read_file(source)
                    .map_err(unreadable(source))?
                    .as_bytes(),
            )?;
        }
        write_private(
            &self.dir("meta", name).join("meta.json"),
            context.0.to_string().as_bytes(),
        )
    }

    /// Deletes a context and its TLS files. Fails if the context was selected with `meshctl context use`, unless
    /// `force` is set.
    pub fn remove(&self, name: &str, force: bool) -> Result<(), CliError> {
        if name == DEFAULT_CONTEXT {
            return Err(CliError::Failed(
                "the default context cannot be removed".to_owned(),
            ));
        }
        if !self.dir("meta", name).exists() {
            return Err(CliError::NoSuch {
                kind: "context",
                name: name.to_owned(),
            });
        }
        if self.selected()? == name {
            if !force {
                return Err(CliError::Failed(format!(
                    "context {name} is in use; select another, or use --force"
                )));
            }
            self.select(DEFAULT_CONTEXT)?;
        }
        for dir in ["tls", "meta"]
            .map(|kind| self.dir(kind, name))
            .iter()
            .filter(|dir| dir.exists())
        {
            fs::remove_dir_all(dir)
                .map_err(|error| CliError::Failed(format!("cannot remove {}: {error}", dir.display())))?;
        }
        Ok(())
    }

    fn selection_file(&self) -> PathBuf {
        self.0.join("meshctl-context")
    }

    /// Returns a context's `meta` or `tls` directory, which Docker names after the SHA-256 of the context's name.
    fn dir(&self, kind: &str, name: &str) -> PathBuf {
        self.0
            .join("contexts")
            .join(kind)
            .join(hex::encode(Sha256::digest(name)))
    }
}

fn read(dir: &Path) -> Result<Context, CliError> {
    let path = dir.join("meta.json");
    let parsed = mesh_text::read_file(&path).and_then(|text| Ok(serde_json::from_str(&text)?));
    parsed.map(Context).map_err(unreadable(&path))
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |source| CliError::File {
        path: path.display().to_string(),
        source,
    }
}

/// Writes a file that only this user can read, and creates its directory.
pub fn write_private(path: &Path, contents: &[u8]) -> Result<(), CliError> {
    let failed = |error: io::Error| CliError::Failed(format!("cannot write {}: {error}", path.display()));
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.with_file_name(""))
        .map_err(failed)?;
    let mut file = OutputFile::create(path, 0o600)?;
    file.write(contents)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    file.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selected_context_is_removed_only_with_force() {
        let dir = tempfile::tempdir().unwrap();
        let store = ContextStore(dir.path().join("docker"));
        store.create(&Context::new("prod", "", "ssh://n1"), None).unwrap();
        assert!(store.create(&Context::new("prod", "", "ssh://n2"), None).is_err());
        assert!(store.select("other").is_err());
        store.select("prod").unwrap();
        assert_eq!(
            store.endpoint(&store.selected().unwrap()).unwrap().host(),
            "ssh://n1"
        );
        assert!(store.remove("prod", false).is_err());
        store.remove("prod", true).unwrap();
        assert_eq!(
            (store.selected().unwrap(), store.list().unwrap().len()),
            (DEFAULT_CONTEXT.to_owned(), 1)
        );
    }

    #[test]
    fn unusable_context_is_not_stored() {
        let dir = tempfile::tempdir().unwrap();
        let store = ContextStore(dir.path().to_owned());
        for (name, host) in [
            ("default", "ssh://n1"),
            ("../x", "ssh://n1"),
            ("prod", "tcp://n1"),
        ] {
            assert!(
                store.create(&Context::new(name, "", host), None).is_err(),
                "{name} {host}"
            );
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
