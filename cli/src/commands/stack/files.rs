//! Reads Compose files and the files that they reference.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_compose::{Budget, Compose, ComposeError, Deployed, FileInfo, LoadContext, SourceFile};

use crate::error::CliError;
use crate::output::Output;

/// Maximum size of a Compose file or a file that it references, in bytes. The limit guards against endless files such
/// as `/dev/zero`.
const MAX_READ: u64 = 16 << 20;

impl From<ComposeError> for CliError {
    fn from(error: ComposeError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The flags that select Compose files and their variables.
#[derive(Debug, Args)]
pub struct FileFlags {
    /// Path to a Compose file, or '-' to read from STDIN. If repeated, later files override earlier ones
    #[arg(short = 'c', long, value_name = "FILE", value_delimiter = ',', required = true)]
    compose_file: Vec<String>,
    /// Read variables from this file instead of the .env file next to the Compose file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Include the services of this profile [default: `$COMPOSE_PROFILES`]
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
}

impl FileFlags {
    /// Reads and merges the Compose files, and prints their warnings. Relative paths in all files are resolved against
    /// the directory of the first file, or against the current directory if the first file is `-`.
    pub fn read(&self, interpolate: bool, output: &mut Output) -> Result<(Compose, LoadContext), CliError> {
        let files = self.compose_file.iter().map(|path| {
            let bytes = if path == "-" { read_limited(io::stdin()) } else { read_file(Path::new(path)) };
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other));
            let text = text.map_err(|source| CliError::File { path: path.clone(), source })?;
            Ok(SourceFile { name: if path == "-" { "<stdin>" } else { path }.to_owned(), text })
        });
        let files = files.collect::<Result<Vec<_>, CliError>>()?;
        let first = self.compose_file.first().filter(|path| *path != "-").map(PathBuf::from);
        let base_dir = first.and_then(|path| path.parent().map(Path::to_owned)).unwrap_or_default();
        let mut context = LoadContext {
            variables: std::env::vars_os()
                .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
                .collect(),
            base_dir: std::env::current_dir()?.join(base_dir),
            top_dir: None,
            budget: Budget::default(),
            read: read_file,
            stat,
            list: |dir| std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect(),
            real_path: Path::canonicalize,
            deployed: Deployed::default(),
            profiles: self.profile.clone(),
            dialect: None,
            project_name: None,
        };
        context.add_env_files(&self.env_file)?;
        let compose = Compose::read(&files, &context, interpolate)?;
        warn(&compose.warnings, output);
        Ok((compose, context))
    }
}

pub fn warn(warnings: &[ComposeError], output: &mut Output) {
    for warning in warnings {
        output.note(&format!("warning: {warning}"));
    }
}

fn stat(path: &Path) -> Option<FileInfo> {
    let file = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    Some(FileInfo { size: file.len(), mode: file.mode(), uid: file.uid(), gid: file.gid() })
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?)
}

fn read_limited(source: impl Read) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    source.take(MAX_READ + 1).read_to_end(&mut data)?;
    if data.len() as u64 > MAX_READ {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is too large"));
    }
    Ok(data)
}
