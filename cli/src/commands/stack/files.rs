//! Reads Compose files and the files that they reference.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use mesh_compose::{
    Budget, Compose, ComposeError, Dialect, FileInfo, LoadContext, SourceFile, directory_name, top_level_name,
};

use crate::error::CliError;

/// The names of a project's Compose file and of its override file, in the order in which `docker compose` tries them.
const FILE_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The name of standard input in messages.
const STDIN: &str = "<stdin>";

impl From<ComposeError> for CliError {
    fn from(error: ComposeError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The flags that select Compose files and their variables.
#[derive(Debug, Args)]
pub struct FileFlags {
    /// Path to a Compose file, or '-' to read from STDIN. If repeated, later files override earlier ones [default:
    /// `$COMPOSE_FILE`, or compose.yaml and compose.override.yaml in this directory or a parent]
    #[arg(short = 'c', long, value_name = "FILE", value_delimiter = ',')]
    pub compose_file: Vec<String>,
    /// Read variables from this file instead of the .env file next to the Compose file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Include the services of this profile [default: `$COMPOSE_PROFILES`]
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// The meaning of the files. Later deployments of the stack keep it [default: compose]
    #[arg(long)]
    dialect: Option<DialectFlag>,
}

/// The values of `--dialect`.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum DialectFlag {
    /// The meaning that `docker compose` gives the files
    Compose,
    /// The meaning that `docker stack deploy` gives the files
    Swarm,
}

/// The texts of a project's Compose files, and its variables.
pub struct Files {
    pub sources: Vec<SourceFile>,
    pub context: LoadContext,
}

impl FileFlags {
    /// Returns the flags that select `compose_file` and `env_file`, and nothing else.
    pub fn of(compose_file: &[String], env_file: &[PathBuf]) -> Self {
        Self {
            compose_file: compose_file.into(),
            env_file: env_file.into(),
            profile: Vec::new(),
            dialect: None,
        }
    }

    /// Reads the files that the flags name, or finds them as `docker compose` does. Relative paths in all files are
    /// resolved against the directory of the first file, or against the current directory if the first file is `-`.
    pub fn open(&self) -> Result<Files, CliError> {
        let mut context = LoadContext {
            profiles: self.profile.clone(),
            dialect: self.dialect.map(|flag| match flag {
                DialectFlag::Compose => Dialect::Compose,
                DialectFlag::Swarm => Dialect::Swarm,
            }),
            ..local_context()?
        };
        let mut paths = self.compose_file.clone();
        if paths.is_empty() {
            context.add_env_files(&self.env_file)?;
            paths = discover(&context)?;
        }
        let sources = paths.iter().map(|path| {
            let text = read_text(path)?;
            Ok(SourceFile {
                name: if path == "-" { STDIN } else { path }.to_owned(),
                text,
            })
        });
        let sources = sources.collect::<Result<_, CliError>>()?;
        context
            .base_dir
            .extend(paths.first().and_then(|path| Path::new(path).parent()));
        context.add_env_files(&self.env_file)?;
        Ok(Files { sources, context })
    }
}

impl Files {
    /// Merges the files in `dialect`, which defaults to `compose`. Fails if a file is invalid.
    pub fn read(
        &self,
        dialect: Option<Dialect>,
        interpolate: bool,
    ) -> Result<(Compose, LoadContext), CliError> {
        let context = LoadContext {
            dialect,
            budget: Budget::default(),
            ..self.context.clone()
        };
        Ok((Compose::read(&self.sources, &context, interpolate)?, context))
    }

    /// Merges the files in any dialect in which they are valid. The stack's own dialect can be found only by its name.
    pub fn preview(&self) -> Result<Compose, CliError> {
        let other = || {
            [Dialect::Swarm, Dialect::Compose]
                .into_iter()
                .find_map(|it| self.read(Some(it), true).ok())
        };
        Ok(self
            .read(self.context.dialect, true)
            .or_else(|error| other().ok_or(error))?
            .0)
    }

    /// Returns the value of `COMPOSE_PROJECT_NAME`, the top-level name or the directory's name. Fails if there is none.
    pub fn stack_name(&self) -> Result<String, CliError> {
        // A variable or environment file that only a deployment needs may be missing, or stored in the cluster.
        let written = match self.preview() {
            Ok(compose) => compose.name().unwrap_or_default().to_owned(),
            Err(error) => top_level_name(&self.sources, &self.context).ok_or(error)?,
        };
        let given = self
            .context
            .variables
            .get("COMPOSE_PROJECT_NAME")
            .map(String::as_str)
            .into_iter()
            .chain([written.as_str()]);
        let has_dir = self.sources.first().is_some_and(|file| file.name != STDIN);
        let mut names = given
            .map(str::to_owned)
            .chain(has_dir.then(|| directory_name(&self.context)));
        names.find(|name| !name.is_empty()).ok_or_else(|| {
            CliError::Usage(
                "the stack has no name; pass one as an argument, or set `name` in the Compose file"
                    .to_owned(),
            )
        })
    }
}

/// Returns a context with the shell's variables and this machine's files, relative to the current directory.
pub fn local_context() -> Result<LoadContext, CliError> {
    Ok(LoadContext {
        variables: std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect(),
        read: read_file,
        stat,
        list: |dir| std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect(),
        real_path: Path::canonicalize,
        ..LoadContext::new(std::env::current_dir()?)
    })
}

/// Returns whether the directory of `file` is `dir` or lies below it, both with and without following links.
fn is_below(dir: &Path, file: &Path) -> bool {
    let file = dir.join(file);
    let real = file.parent().and_then(|parent| parent.canonicalize().ok());
    file.starts_with(dir)
        && !file.iter().any(|part| part == "..")
        && real.is_none_or(|it| it.starts_with(dir))
}

fn untrusted(path: &str, reason: &str) -> CliError {
    CliError::Usage(format!(
        "refusing to use {path}, because {reason}; if you trust it, name the Compose file with --compose-file"
    ))
}

/// Returns the files in `COMPOSE_FILE`, or else the Compose file and the override file in the base directory or in its
/// nearest parent that has a Compose file.
fn discover(context: &LoadContext) -> Result<Vec<String>, CliError> {
    let variable = |name: &str| {
        context
            .variables
            .get(name)
            .map(String::as_str)
            .filter(|it| !it.is_empty())
    };
    if let Some(list) = variable("COMPOSE_FILE") {
        let separator = variable("COMPOSE_PATH_SEPARATOR").unwrap_or(":");
        let paths: Vec<_> = list.split(separator).map(str::to_owned).collect();
        // The first file's directory becomes the project, whose files are uploaded without a warning.
        let first = paths
            .first()
            .filter(|_| std::env::var_os("COMPOSE_FILE").is_none());
        return match first.filter(|path| !is_below(&context.base_dir, Path::new(path))) {
            Some(path) => Err(untrusted(
                path,
                "an environment file selects it from outside this directory",
            )),
            None => Ok(paths),
        };
    }
    let owner = |path: &Path| path.symlink_metadata().ok().map(|it| it.uid());
    let trusted = [
        Some(0),
        Some(nix::unistd::geteuid().as_raw()),
        owner(&context.base_dir),
    ];
    for dir in context.base_dir.ancestors() {
        let find = |names: [&str; 4]| {
            let path = names
                .into_iter()
                .map(|name| dir.join(name))
                .find(|path| path.is_file())?;
            Some(
                path.strip_prefix(&context.base_dir)
                    .unwrap_or(&path)
                    .display()
                    .to_string(),
            )
        };
        if let Some(file) = find(FILE_NAMES) {
            let paths: Vec<_> = [file].into_iter().chain(find(OVERRIDE_NAMES)).collect();
            // Any user can put a file into a parent such as `/tmp`.
            let is_foreign =
                |path: &&String| dir != context.base_dir && !trusted.contains(&owner(Path::new(path)));
            let variables = Some(dir.join(".env"))
                .filter(|it| it.exists())
                .map(|it| it.display().to_string());
            return match paths.iter().chain(&variables).find(is_foreign) {
                Some(path) => Err(untrusted(path, "it belongs to another user")),
                None => Ok(paths),
            };
        }
    }
    Err(CliError::Usage(
        "found no compose.yaml in this directory or its parents; name a file with --compose-file <FILE>"
            .to_owned(),
    ))
}

fn stat(path: &Path) -> Option<FileInfo> {
    let file = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    Some(FileInfo {
        size: file.len(),
        mode: file.mode(),
        uid: file.uid(),
        gid: file.gid(),
    })
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    mesh_text::read_bytes(File::open(path)?)
}

/// Reads the file at `path`, or standard input for `-`.
pub fn read_text(path: &str) -> Result<String, CliError> {
    let text = if path == "-" {
        mesh_text::read(io::stdin())
    } else {
        mesh_text::read_file(path)
    };
    text.map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_file_cannot_widen_project() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/", dir.path().join("root")).unwrap();
        let mut context = LoadContext::new(dir.path().canonicalize().unwrap());
        for (list, is_accepted) in [
            ("./c.yml:../d.yml", true),
            ("a/../../c.yml", false),
            ("root/c.yml", false),
            ("/c.yml", false),
        ] {
            context
                .variables
                .insert("COMPOSE_FILE".to_owned(), list.to_owned());
            assert_eq!(discover(&context).is_ok(), is_accepted, "{list}");
        }
    }
}
