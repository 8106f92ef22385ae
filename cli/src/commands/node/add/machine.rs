//! Examines a machine with the package's own meshd, and installs the package.

use std::path::Path;

use mesh_api::preflight::{PreflightFinding, PreflightReport};
use serde::de::DeserializeOwned;

use super::package::{self, Format, Package};
use super::session::{Session, quote};
use crate::client::Client;
use crate::endpoint::SshTarget;
use crate::error::CliError;
use crate::output::Output;
use crate::output::text::human_size;

/// Shell code that exports the settings in the `EnvironmentFile` of meshd's unit, which can name another data directory.
const READ_DEFAULTS: &str = r#"[ ! -r /etc/default/meshd ] || while IFS='=' read -r name value || [ -n "$name" ]; do
    case $name in MESHD_*) value=${value#[\"\']}; export "$name=${value%[\"\']}" ;; esac
done </etc/default/meshd"#;

/// A machine on which the preflight has run.
pub struct Machine {
    pub session: Session,
    /// The package that is in the session's directory, or `None` if the machine keeps its installed mesh.
    package: Option<Package>,
    pub report: PreflightReport,
}

impl Machine {
    /// Logs in, copies the package and runs `meshd preflight` with `flags`. Writes only to a temporary directory.
    pub async fn examine(
        target: &SshTarget,
        package: Option<&Path>,
        flags: &[String],
        output: &mut Output,
    ) -> Result<Self, CliError> {
        let session = Session::open(target, output).await?;
        let name = &target.name;
        if session.fact("system") != "Linux" {
            return Err(CliError::Failed(format!(
                "{name} runs {}, but a node needs Linux",
                session.fact("system")
            )));
        }
        let package = select_package(&session, package)?;
        match &package {
            Some(package) => copy(&session, package, output).await?,
            None => {
                output.note(&format!(
                    "Using {}, because there is no package here",
                    session.fact("meshd")
                ));
            }
        }
        output.note("Checking the machine");
        let mut machine = Self {
            session,
            package,
            report: PreflightReport::default(),
        };
        let script = machine.meshd(&[&["preflight".to_owned(), "--json".to_owned()], flags].concat());
        let printed = machine
            .session
            .run("run the preflight, which needs mesh 0.5.0 or newer,", &script)
            .await?;
        machine.report = machine.decode(&printed)?;
        Ok(machine)
    }

    /// Returns a script that runs the package's meshd, or else the installed one.
    pub fn meshd(&self, arguments: &[String]) -> String {
        let unpacked = format!("{}/meshd", self.session.fact("dir"));
        let program = if self.package.is_some() {
            &unpacked
        } else {
            self.session.fact("meshd")
        };
        let arguments: Vec<_> = arguments.iter().map(|argument| quote(argument)).collect();
        format!("{READ_DEFAULTS}\nexec {} {}", quote(program), arguments.join(" "))
    }

    /// Decodes the JSON in the last line that meshd has printed.
    pub fn decode<T: DeserializeOwned>(&self, printed: &str) -> Result<T, CliError> {
        serde_json::from_str(printed.lines().last().unwrap_or_default()).map_err(|error| {
            CliError::InvalidResponse {
                host: self.session.name().to_owned(),
                reason: error.to_string(),
            }
        })
    }

    /// Prints the preflight's findings, and downloads the package's dependencies. Fails if the machine cannot be a node
    /// even with those dependencies.
    pub async fn check(&self, output: &mut Output) -> Result<(), CliError> {
        let mut findings: Vec<_> = self.report.findings.iter().collect();
        let is_fatal = |finding: &&PreflightFinding| finding.is_failure && finding.missing_program.is_none();
        let mut downloaded = Ok(String::new());
        if let Some(script) = self
            .package
            .as_ref()
            .and_then(|package| package.format.download_script())
        {
            if findings.iter().any(is_fatal) {
                // The package depends on runc, so there is no reason yet to install runc by hand.
                findings.retain(|finding| finding.missing_program.as_deref() != Some("runc"));
            } else {
                output.note("Downloading the package's dependencies");
                downloaded = self
                    .run_in_directory("get the package's dependencies", &script)
                    .await;
                let simulation = downloaded.as_deref().unwrap_or_default();
                findings.retain(|finding| !is_resolved(finding, simulation));
            }
        }
        for finding in &findings {
            output.note(&finding.to_string());
        }
        if let Err(error) = &downloaded {
            output.note(&error.to_string());
        }
        if downloaded.is_err() || findings.iter().any(|finding| finding.is_failure) {
            return Err(self.refusal());
        }
        Ok(())
    }

    /// Returns the error that follows the printed reasons why the machine cannot be a node.
    pub fn refusal(&self) -> CliError {
        let name = self.session.name();
        CliError::Failed(format!(
            "{name} cannot be a node yet, and was not changed. Fix the above, and try again."
        ))
    }

    /// Installs the package, starts meshd and returns a client for it.
    pub async fn install(&self, output: &mut Output) -> Result<Client, CliError> {
        if let Some(package) = &self.package {
            output.note("Installing the package");
            self.run_in_directory("install the package", &package.format.install_script())
                .await?;
        } else if !self.session.fact("systemd").is_empty() {
            let script = format!(
                "[ -S {} ] || systemctl enable --now meshd",
                quote(&self.report.socket)
            );
            self.session.run("start meshd", &script).await?;
        }
        Ok(self.daemon())
    }

    /// Returns a client for the machine's daemon.
    pub fn daemon(&self) -> Client {
        self.session.client(&format!("unix://{}", self.report.socket))
    }

    async fn run_in_directory(&self, action: &str, script: &str) -> Result<String, CliError> {
        self.session
            .run(
                action,
                &format!("cd {}; umask 022; {script}", quote(self.session.fact("dir"))),
            )
            .await
    }
}

/// Returns whether apt's `simulation` installs the program whose absence `finding` reports.
fn is_resolved(finding: &PreflightFinding, simulation: &str) -> bool {
    let mut installed = simulation
        .lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    installed.any(|name| Some(name) == finding.missing_program.as_deref())
}

/// Returns the package to install, or `None` to use the installed mesh. Fails if the machine cannot install it.
fn select_package(session: &Session, requested: Option<&Path>) -> Result<Option<Package>, CliError> {
    let name = session.name();
    let installed = session.fact("meshd");
    let architecture = package::debian_architecture(session.fact("machine"));
    let obstacle = |format: Format| {
        if session.fact("systemd").is_empty() {
            Some(
                "the machine does not run systemd; install mesh there by hand, and omit --package".to_owned(),
            )
        } else if format == Format::Debian && session.fact("apt-get").is_empty() {
            Some("the machine has no apt; pass the tarball with --package".to_owned())
        } else if !installed.is_empty() && installed != format.meshd() {
            Some(format!(
                "another method has installed {installed}; use the same method, or uninstall it first"
            ))
        } else {
            None
        }
    };
    if let Some(path) = requested {
        let package = Package::open(path)?;
        return match obstacle(package.format) {
            Some(reason) => Err(CliError::Failed(format!(
                "cannot install {} on {name}: {reason}",
                path.display()
            ))),
            None => Ok(Some(package)),
        };
    }
    let formats: Vec<_> = [Format::Debian, Format::Tarball]
        .into_iter()
        .filter(|it| obstacle(*it).is_none())
        .collect();
    let found = Package::find(&formats, architecture);
    if found.is_some() || !installed.is_empty() {
        return Ok(found);
    }
    let reason = match formats.first() {
        Some(format) => format!(
            "{} is neither in the current directory nor in target/dist; build it with `make dist`, or name it with \
             --package",
            package::file_name(*format, architecture)
        ),
        None => obstacle(Format::Tarball).unwrap_or_default(),
    };
    Err(CliError::Failed(format!(
        "cannot install mesh on {name}: {reason}"
    )))
}

/// Copies the package to the session's directory and unpacks meshd there. Fails if it is for another architecture.
async fn copy(session: &Session, package: &Package, output: &mut Output) -> Result<(), CliError> {
    let architecture = package::debian_architecture(session.fact("machine"));
    package.check_architecture("", session.name(), architecture)?;
    let path = package.path.display().to_string();
    output.note(&format!("Copying {path} ({})", human_size(package.size)));
    let file = tokio::fs::File::open(&package.path)
        .await
        .map_err(|source| CliError::File { path, source })?;
    let unpacked = session
        .feed("unpack the package", &package.format.unpack_script(), file)
        .await?;
    package.check_architecture(&unpacked, session.name(), architecture)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_is_missing_unless_apt_installs_it() {
        let missing = |name: &str| PreflightFinding {
            missing_program: Some(name.to_owned()),
            ..Default::default()
        };
        let simulation =
            "Inst runc (1.1.15+ds1-2+b4 Debian:13.1/stable [amd64])\nInst mesh (0.5.0-1 local-deb [amd64])";
        assert!(is_resolved(&missing("runc"), simulation));
        assert!(!is_resolved(&missing("crun"), simulation));
        assert!(!is_resolved(
            &missing("runc"),
            "Inst mesh (0.5.0-1 local-deb [amd64])"
        ));
        assert!(!is_resolved(&PreflightFinding::default(), simulation));
    }
}
