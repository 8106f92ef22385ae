//! Access to the environment variables and files that Compose files refer to.

use std::collections::BTreeSet;
use std::io;
use std::path::{Component, Path, PathBuf};

use crate::adapt::Deployed;
use crate::budget::{Budget, PROJECT_BYTES_MAX};
use crate::dialect::Dialect;
use crate::dotenv;
use crate::error::ComposeError;
use crate::variables::Variables;

/// The environment variables, base directory and file access used to load Compose files.
#[derive(Clone)]
pub struct LoadContext {
    /// The user's environment variables.
    pub variables: Variables,
    /// The values that the variables from environment files have with Swarm's meaning. There, a reference to a variable
    /// prefers an earlier file to an earlier line.
    pub swarm_variables: Variables,
    /// The directory against which relative paths are resolved.
    pub base_dir: PathBuf,
    /// The directory of the top-level project while an included or extended file is read, and `None` otherwise.
    pub top_dir: Option<PathBuf>,
    pub budget: Budget,
    /// The function that reads referenced files, such as environment files and secrets.
    pub read: fn(&Path) -> io::Result<Vec<u8>>,
    /// A function that returns the metadata of a regular file, or `None` for a directory or a missing file.
    pub stat: fn(&Path) -> Option<FileInfo>,
    /// A function that returns the paths of a directory's entries.
    pub list: fn(&Path) -> io::Result<Vec<PathBuf>>,
    /// A function that resolves the symbolic links in a path.
    pub real_path: fn(&Path) -> io::Result<PathBuf>,
    /// The results of earlier deployments, which determine how relative paths are mounted.
    pub deployed: Deployed,
    /// The enabled profiles. If the list is empty, the variable `COMPOSE_PROFILES` supplies them.
    pub profiles: Vec<String>,
    /// The meaning to give the files. `None` selects Compose's.
    pub dialect: Option<Dialect>,
    /// The stack's name, which is the value of `COMPOSE_PROJECT_NAME`. `None` takes the name from the project.
    pub project_name: Option<String>,
    /// The warnings about the files that [`Self::add_env_files`] has read.
    pub warnings: Vec<ComposeError>,
    /// A service that is included whatever its profiles are, and without its dependencies.
    pub selected_service: Option<String>,
    /// The inputs of each call of [`Self::add_env_files`], which [`Self::add_stack_variables`] repeats.
    pub env_files: Vec<EnvFiles>,
    /// The variables that the cluster stores for the stack, with the shell's value where it has one.
    pub stack_variables: Variables,
}

/// The environment files that one call of [`LoadContext::add_env_files`] has read. They may be pipes.
#[derive(Clone)]
pub struct EnvFiles {
    /// The variables that were set before the call.
    outer: Variables,
    texts: Vec<(PathBuf, String)>,
}

/// A value that gives way, because a stack's variable has another one or the shell overrides it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overridden {
    /// The variable `name` in the environment file at `path`.
    Local { name: String, path: PathBuf },
    /// The stack's variable `name`.
    Stored { name: String },
}

/// The size and ownership of a regular file.
#[derive(Debug, Clone, Copy)]
pub struct FileInfo {
    /// Size in bytes.
    pub size: u64,
    /// Unix permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl LoadContext {
    /// Creates a context that has no variables or profiles, and that treats every file as missing.
    pub fn new(base_dir: impl Into<PathBuf>) -> Self {
        Self {
            variables: Variables::new(),
            swarm_variables: Variables::new(),
            base_dir: base_dir.into(),
            top_dir: None,
            budget: Budget::default(),
            read: |_| Err(io::ErrorKind::NotFound.into()),
            stat: |_| None,
            list: |_| Err(io::ErrorKind::NotFound.into()),
            real_path: |path| Ok(path.to_owned()),
            deployed: Deployed::default(),
            profiles: Vec::new(),
            dialect: None,
            project_name: None,
            warnings: Vec::new(),
            selected_service: None,
            env_files: Vec::new(),
            stack_variables: Variables::new(),
        }
    }

    /// Adds the variables of the environment files `paths`, or of `.env` in the base directory if `paths` is empty.
    /// Later files override earlier files, but variables that were set before the call are kept.
    ///
    /// Fails if a file cannot be read or parsed. A missing `.env` is not an error.
    pub fn add_env_files(&mut self, paths: &[PathBuf]) -> Result<(), ComposeError> {
        let default = Some(self.path(".env")).filter(|path| paths.is_empty() && (self.stat)(path).is_some());
        let mut texts = Vec::new();
        for path in paths.iter().chain(&default) {
            texts.push((path.clone(), self.text(path)?));
        }
        let outer = self.variables.clone();
        self.add_env_texts(&texts)?;
        self.env_files.push(EnvFiles { outer, texts });
        Ok(())
    }

    /// Puts the variables that the cluster stores for the stack above those of the environment files, and below those of
    /// the shell. Returns the values that give way. Fails if an environment file is invalid with the new values.
    pub fn add_stack_variables(&mut self, stored: Variables) -> Result<BTreeSet<Overridden>, ComposeError> {
        let mut overridden = BTreeSet::new();
        if stored.is_empty() {
            return Ok(overridden);
        }
        let calls = self.env_files.clone();
        let shell = calls.first().map_or(&self.variables, |it| &it.outer).clone();
        for (name, value) in stored {
            let effective = shell.get(&name).unwrap_or(&value).clone();
            if effective != value {
                overridden.insert(Overridden::Stored { name: name.clone() });
            }
            self.stack_variables.insert(name, effective);
        }
        self.variables = shell;
        self.variables.extend(self.stack_variables.clone());
        self.swarm_variables.clear();
        self.warnings.clear();
        for (path, text) in calls.iter().flat_map(|it| &it.texts) {
            let local =
                dotenv::parse(text, &self.variables, &Variables::new(), &mut Vec::new()).unwrap_or_default();
            overridden.extend(self.overridden_names(&local).map(|name| Overridden::Local {
                name,
                path: path.clone(),
            }));
        }
        for call in &calls {
            self.add_env_texts(&call.texts)?;
        }
        Ok(overridden)
    }

    /// Returns the names of the `local` variables to which the stack's variables give another value.
    pub(crate) fn overridden_names(&self, local: &Variables) -> impl Iterator<Item = String> {
        let differs = |(name, value): &(&String, &String)| {
            self.stack_variables.get(*name).is_some_and(|it| it != *value)
        };
        local.iter().filter(differs).map(|(name, _)| name.clone())
    }

    /// Returns whether [`Self::add_env_files`] has read the file at the absolute `path`.
    pub(crate) fn has_read_env_file(&self, path: &Path) -> bool {
        let real = |path: &Path| (self.real_path)(path).ok();
        let mut texts = self.env_files.iter().flat_map(|it| &it.texts);
        real(path).is_some_and(|path| texts.any(|(other, _)| real(other).as_ref() == Some(&path)))
    }

    /// Returns whether the stack's variables override the environment file at the absolute `path`.
    pub(crate) fn is_overridden_env_file(&self, path: &Path) -> bool {
        !self.stack_variables.is_empty()
            && (path == self.project_dir().join(".env") || self.has_read_env_file(path))
    }

    fn add_env_texts(&mut self, texts: &[(PathBuf, String)]) -> Result<(), ComposeError> {
        let own = self.variables.clone();
        for (path, text) in texts {
            let swarm = self
                .variables
                .clone()
                .into_iter()
                .chain(self.swarm_variables.clone())
                .collect();
            let read = |fixed, warnings: &mut _| self.parse_env(path, text, fixed, &self.variables, warnings);
            let fixed = if self.dialect == Some(Dialect::Swarm) {
                &swarm
            } else {
                &own
            };
            let mut warnings = Vec::new();
            let added = read(fixed, &mut warnings)?;
            let for_swarm = read(&swarm, &mut Vec::new()).unwrap_or_else(|_| added.clone());
            if !self.warnings.ends_with(&warnings) {
                self.warnings.extend(warnings);
            }
            self.variables
                .extend(added.into_iter().filter(|(name, _)| !own.contains_key(name)));
            self.swarm_variables
                .extend(for_swarm.into_iter().filter(|(name, _)| !own.contains_key(name)));
        }
        Ok(())
    }

    /// Returns the variables that the `text` of the environment file at `path` defines, and the warnings about it.
    pub fn read_env_file(
        &self,
        path: &Path,
        text: &str,
    ) -> Result<(Variables, Vec<ComposeError>), ComposeError> {
        let mut warnings = Vec::new();
        let variables = self.parse_env(path, text, &Variables::new(), &self.variables, &mut warnings)?;
        Ok((variables, warnings))
    }

    /// Returns whether `profile` is enabled. The name `*` enables all profiles.
    pub(crate) fn has_profile(&self, profile: &str) -> bool {
        let default = self
            .variables
            .get("COMPOSE_PROFILES")
            .filter(|_| self.profiles.is_empty());
        let mut enabled = self
            .profiles
            .iter()
            .chain(default)
            .flat_map(|list| list.split(','));
        enabled.any(|name| name.trim() == profile || name == "*")
    }

    /// Parses the `text` of the environment file at `path`, and warns of each line that uses an unset variable.
    /// [`dotenv::parse`] describes the other arguments.
    pub(crate) fn parse_env(
        &self,
        path: &Path,
        text: &str,
        environment: &Variables,
        earlier: &Variables,
        warnings: &mut Vec<ComposeError>,
    ) -> Result<Variables, ReadError> {
        let mut unset_lines = Vec::new();
        let variables = dotenv::parse(text, environment, earlier, &mut unset_lines).map_err(|error| {
            ReadError::Syntax {
                path: path.to_owned(),
                error,
            }
        })?;
        // Omit the variable's name, which may be the rest of a password that contains `$`.
        warnings.extend(unset_lines.into_iter().map(|line| {
            let hint = "to keep a dollar sign, put the value in single quotes";
            ComposeError::invalid(format!(
                "line {line} of {} uses an unset variable; {hint}",
                path.display()
            ))
        }));
        self.budget.spend(variables.values().map(String::len).sum())?;
        Ok(variables)
    }

    pub(crate) fn path(&self, path: &str) -> PathBuf {
        absolute_path(&self.base_dir, path)
    }

    /// Returns the context for an included or extended file, whose paths are relative to `base_dir`.
    pub(crate) fn nested(&self, base_dir: PathBuf) -> Self {
        Self {
            base_dir,
            top_dir: Some(self.project_dir()),
            warnings: Vec::new(),
            ..self.clone()
        }
    }

    fn project_dir(&self) -> PathBuf {
        self.top_dir.clone().unwrap_or_else(|| self.path("."))
    }

    /// Returns whether `path` is in the top-level project's directory, without resolving symbolic links.
    pub(crate) fn is_in_project(&self, path: &Path) -> bool {
        path.starts_with(self.project_dir()) && path.components().all(|part| part != Component::ParentDir)
    }

    /// Fails if a path inside the project leads out of it. A link in a checkout must not publish the user's private
    /// files.
    pub(crate) fn check_links(&self, path: &Path) -> Result<(), ReadError> {
        if !self.is_in_project(path) {
            return Ok(());
        }
        let real = |path: &Path| {
            (self.real_path)(path).map_err(|error| ReadError::Io {
                path: path.to_owned(),
                error,
            })
        };
        let target = real(path)?;
        if target.starts_with(real(&self.project_dir())?) {
            Ok(())
        } else {
            Err(ReadError::Escapes {
                path: path.to_owned(),
                target,
            })
        }
    }

    pub(crate) fn bytes(&self, path: &Path) -> Result<Vec<u8>, ReadError> {
        self.check_links(path)?;
        let bytes = (self.read)(path).map_err(|error| ReadError::Io {
            path: path.to_owned(),
            error,
        })?;
        self.budget.spend(bytes.len())?;
        Ok(bytes)
    }

    pub(crate) fn text(&self, path: &Path) -> Result<String, ReadError> {
        Ok(mesh_text::decode(&self.bytes(path)?).into_owned())
    }
}

/// The reason why a file that a Compose file or a flag refers to cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read {path}: {error}")]
    Io { path: PathBuf, error: io::Error },
    #[error("cannot read {path}: {error}")]
    Syntax {
        path: PathBuf,
        error: dotenv::SyntaxError,
    },
    #[error(
        "{path} leads through a symbolic link to {target}, outside the project; to use that path, name it directly"
    )]
    Escapes { path: PathBuf, target: PathBuf },
    #[error("the project expands to more than {} MiB; remove repeated values and files", PROJECT_BYTES_MAX >> 20)]
    TooLarge,
}

impl From<ReadError> for ComposeError {
    fn from(error: ReadError) -> Self {
        Self::invalid(error.to_string())
    }
}

/// Resolves a relative `path` against `base_dir` and removes `.` and `..` components. An absolute path is returned
/// unchanged.
fn absolute_path(base_dir: &Path, path: &str) -> PathBuf {
    if path.starts_with('/') {
        return path.into();
    }
    let mut normalized = PathBuf::new();
    for part in base_dir.join(path).components() {
        match part {
            Component::ParentDir => {
                normalized.pop();
            }
            Component::CurDir => {}
            part => normalized.push(part),
        }
    }
    normalized
}
