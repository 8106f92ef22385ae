//! Runs `docker build` or `buildah build`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use clap::ValueEnum;
use mesh_compose::Build;
use tempfile::TempDir;
use tokio::process::Command;

use super::archive::{Export, ImageArchive};
use crate::error::CliError;

/// The Docker contexts in which to look for an engine. `None` is the current context, which often leads to meshd.
const CONTEXTS: [Option<&str>; 6] = [
    None,
    Some("default"),
    Some("desktop-linux"),
    Some("rootless"),
    Some("colima"),
    Some("orbstack"),
];

/// Time for a tool to report its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

/// The values of `--builder`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Tool {
    /// Run `docker build`
    Docker,
    /// Run `buildah build`
    Buildah,
}

impl Tool {
    pub fn program(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Buildah => "buildah",
        }
    }
}

/// The reason why a build has produced no image.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("{hidden_output}{program} failed ({status})")]
    Tool {
        program: &'static str,
        status: ExitStatus,
        hidden_output: String,
    },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A tool that can build images.
pub struct Builder {
    pub tool: Tool,
    docker_context: Option<&'static str>,
    pub quiet: bool,
}

impl Builder {
    /// Returns the `wanted` tool, or else prefers a Docker Engine to buildah. Fails if no such tool works.
    pub async fn find(wanted: Option<Tool>, quiet: bool) -> Result<Self, CliError> {
        let candidates = CONTEXTS
            .map(|context| (Tool::Docker, context))
            .into_iter()
            .chain([(Tool::Buildah, None)]);
        for (tool, docker_context) in candidates.filter(|(tool, _)| wanted.is_none_or(|it| it == *tool)) {
            let builder = Self {
                tool,
                docker_context,
                quiet,
            };
            let version = builder.command("version").output();
            if let Ok(Ok(version)) = tokio::time::timeout(VERSION_TIMEOUT, version).await
                && version.status.success()
                && !String::from_utf8_lossy(&version.stdout).contains("+mesh.")
            {
                return Ok(builder);
            }
        }
        let needed = match wanted {
            Some(Tool::Docker) => "start a Docker Engine",
            Some(Tool::Buildah) => "install buildah",
            None => "start a Docker Engine or install buildah",
        };
        Err(CliError::Failed(format!(
            "found no working image builder; {needed} on this machine"
        )))
    }

    /// Builds an image, and returns the tool's ID for it. The image stays in the tool's store, as the cache for the next
    /// build.
    pub async fn build(&self, build: &Build, platform: &str) -> Result<String, BuildError> {
        let dir = private_directory()?;
        let [id_file, dockerfile] = ["id", "Dockerfile"].map(|name| dir.path().join(name));
        let mut command = self.command("build");
        if self.tool == Tool::Buildah {
            // By default, buildah merges all steps into one layer, and writes a format that has no `HEALTHCHECK`.
            command.args(["--layers", "--format=docker"]);
        }
        // An attestation has the time of the build, so it would give an unchanged image a new ID. No node receives it.
        command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
        if build.pull {
            command.arg(if self.tool == Tool::Buildah {
                "--pull-always"
            } else {
                "--pull"
            });
        }
        if let Some(text) = &build.inline_dockerfile {
            fs::write(&dockerfile, text)?;
            command.arg("--file").arg(dockerfile);
        }
        command.args(build.names().map(|name| format!("--tag={name}")));
        command
            .args(["--force-rm", "--platform", platform, "--iidfile"])
            .arg(&id_file);
        self.run(
            command
                .args(&build.flags)
                .args(["--", &build.context])
                .envs(&build.environment),
        )
        .await?;
        let reported = fs::read_to_string(id_file)?.trim().to_owned();
        match self.tool {
            Tool::Docker => self.engine_id(reported, &build.image).await,
            Tool::Buildah => Ok(reported),
        }
    }

    /// Returns the engine's ID of the image `name`, for which the build has `reported` an ID. With the containerd image
    /// store, buildx can report a digest that the engine does not know (<https://github.com/docker/buildx/pull/3952>).
    async fn engine_id(&self, reported: String, name: &str) -> Result<String, BuildError> {
        let mut command = self.command("inspect");
        command.args(["--type=image", "--format={{.Id}}", "--", &reported, name]);
        // The command fails if one image is missing, but still prints the other. Another build can move the name.
        let found = String::from_utf8_lossy(&command.output().await?.stdout).into_owned();
        Ok(found.split_whitespace().next().map_or(reported, str::to_owned))
    }

    /// Exports the images with these IDs of the tool. Docker writes the layers that they share only once.
    pub async fn export(&self, ids: &BTreeSet<&str>) -> Result<BTreeMap<String, ImageArchive>, BuildError> {
        let dir = private_directory()?;
        let ids = Vec::from_iter(ids.iter().copied());
        let group_size = if self.tool == Tool::Docker { usize::MAX } else { 1 };
        let mut images = BTreeMap::new();
        for (number, group) in ids.chunks(group_size).enumerate() {
            let archive = dir.path().join(format!("{number}.tar"));
            let mut command = self.command(if self.tool == Tool::Docker { "save" } else { "push" });
            match self.tool {
                Tool::Docker => command.arg("--output").arg(&archive).args(group),
                Tool::Buildah => command
                    .args(["--quiet", group[0].trim_start_matches("sha256:")])
                    .arg(format!("docker-archive:{}", archive.display())),
            };
            self.run(&mut command).await?;
            let export = Export::read(File::open(archive)?)?;
            for id in group {
                images.insert((*id).to_owned(), export.image(id)?);
            }
        }
        Ok(images)
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(self.tool.program());
        if let Some(context) = self.docker_context {
            for name in [
                "DOCKER_HOST",
                "DOCKER_TLS",
                "DOCKER_TLS_VERIFY",
                "DOCKER_CERT_PATH",
            ] {
                command.env_remove(name);
            }
            command.env("DOCKER_CONTEXT", context);
        }
        command.arg(verb).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs `command` with its output on standard error. If the builder is quiet, an error contains that output.
    async fn run(&self, command: &mut Command) -> Result<(), BuildError> {
        let (status, hidden_output) = if self.quiet {
            let ran = command.output().await?;
            (
                ran.status,
                format!(
                    "\n{}",
                    String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat())
                ),
            )
        } else {
            (command.stdout(io::stderr()).status().await?, String::new())
        };
        if status.success() {
            Ok(())
        } else {
            Err(BuildError::Tool {
                program: self.tool.program(),
                status,
                hidden_output,
            })
        }
    }
}

fn private_directory() -> io::Result<TempDir> {
    tempfile::Builder::new()
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir()
}
