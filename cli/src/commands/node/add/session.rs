//! An SSH login to a machine, on which shell scripts run as root.
//!
//! All commands share one connection (`ControlMaster` in `ssh_config(5)`), so the user authenticates once. Passwords
//! and tokens travel on standard input, and never appear in a process's arguments.

use std::collections::HashMap;
use std::io;
use std::process::{Output as ProcessOutput, Stdio};

use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::client::Client;
use crate::endpoint::{Endpoint, SshCommand, SshTarget};
use crate::error::CliError;
use crate::output::Output;
use crate::prompt::read_secret;

/// The script of the first connection. It describes the machine, and keeps a temporary directory until the connection
/// closes, so the directory also disappears if meshctl is killed. `/var/tmp` may be mounted with `noexec`.
const LOGIN: &str = r#"
for base in /var/tmp "$HOME"; do
    dir=$(mktemp -d "$base/mesh-add.XXXXXX") || continue
    echo : >"$dir/test" && chmod +x "$dir/test" && "$dir/test" 2>/dev/null && break
    rm -rf "$dir"
done
trap 'rm -rf "$dir"' EXIT
trap exit HUP TERM PIPE
chmod 711 "$dir"
echo
echo "mesh dir=$dir"
echo "mesh system=$(uname -s)"
echo "mesh machine=$(uname -m)"
echo "mesh uid=$(id -u)"
for program in apt-get meshd sudo; do echo "mesh $program=$(command -v $program || true)"; done
echo "mesh systemd=$(systemctl show --property=Version 2>/dev/null || true)"
echo "mesh end="
cat >/dev/null"#;

/// The start of every script. sudo's `secure_path` can lack `/usr/local/bin`, and messages must be in English.
const PROLOGUE: &str = "set -e; export LC_ALL=C PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin";

/// Number of lines from the end of a failed script's error output that the error message includes.
const ERROR_LINES: usize = 15;

/// The way in which the SSH user becomes root.
enum Root {
    Already,
    Sudo,
    SudoWithPassword(String),
}

/// An open SSH connection. Dropping it closes the connection.
pub struct Session {
    target: SshTarget,
    /// The `ssh` process that owns the connection. It exits when its standard input is closed.
    _master: Child,
    /// The local directory with the socket through which other `ssh` processes use the connection.
    control: TempDir,
    facts: HashMap<String, String>,
    root: Root,
}

impl Session {
    /// Logs in, and prompts for sudo's password if it is needed. Fails if the user cannot become root.
    pub async fn open(target: &SshTarget, output: &mut Output) -> Result<Self, CliError> {
        let name = &target.name;
        output.note(&format!("Connecting to {name}"));
        // A socket's path has at most 103 bytes on macOS, whose default temporary directory takes half of them.
        let control = tempfile::tempdir_in("/tmp").map_err(ssh_failed)?;
        let options = [
            "-oControlMaster=yes",
            "-oControlPersist=no",
            "-oServerAliveInterval=30",
        ];
        let mut master = Command::new("ssh")
            .args(options)
            .arg(control_option(&control))
            .args(target.arguments(shell(LOGIN)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(ssh_failed)?;
        let facts = read_facts(&mut master).await.ok_or_else(|| {
            CliError::Failed(format!(
                "cannot run commands on {name}; check that you can log in with ssh"
            ))
        })?;
        let mut session = Self {
            target: target.clone(),
            _master: master,
            control,
            facts,
            root: Root::Already,
        };
        if session.fact("uid") != "0" {
            session.become_root(output).await?;
        }
        Ok(session)
    }

    async fn become_root(&mut self, output: &mut Output) -> Result<(), CliError> {
        let name = self.target.name.clone();
        if self.fact("sudo").is_empty() {
            return Err(CliError::Failed(format!(
                "{name} has no sudo; log in as root, with ssh://root@{name}"
            )));
        }
        self.root = Root::Sudo;
        if self.run("use sudo", "true").await.is_ok() {
            return Ok(());
        }
        let password = read_secret(&format!("Password for sudo on {name}: "), output)?;
        if password.is_empty() {
            return Err(CliError::Failed(format!(
                "sudo needs a password on {name}; type it at the prompt or pass it on STDIN, or log in as root"
            )));
        }
        self.root = Root::SudoWithPassword(password);
        self.run("use sudo", "true").await.map(drop)
    }

    /// Returns the machine's host name or address.
    pub fn name(&self) -> &str {
        &self.target.name
    }

    /// Returns a value that the [`LOGIN`] script has printed.
    pub fn fact(&self, key: &str) -> &str {
        self.facts.get(key).map_or("", String::as_str)
    }

    pub fn needs_password(&self) -> bool {
        matches!(self.root, Root::SudoWithPassword(_))
    }

    /// Returns a client for the machine's daemon at `host`, such as `unix:///run/meshd.sock`.
    pub fn client(&self, host: &str) -> Client {
        let command = self.as_root(&format!("exec meshctl --host {} system dial-stdio", quote(host)));
        Client::new(Endpoint::through(format!("ssh://{}", self.name()), command))
    }

    /// Runs `script` as root and returns its standard output. `action` completes the error message "cannot …".
    pub async fn run(&self, action: &str, script: &str) -> Result<String, CliError> {
        self.finish(action, self.start(script).await?).await
    }

    /// Starts `script` as root, with pipes as its standard streams.
    pub async fn start(&self, script: &str) -> Result<Child, CliError> {
        spawn(&self.as_root(script)).await.map_err(ssh_failed)
    }

    /// Closes the standard input of a script, and returns the rest of its standard output. Fails if the script fails.
    pub async fn finish(&self, action: &str, script: Child) -> Result<String, CliError> {
        let ProcessOutput {
            status,
            stdout,
            stderr,
        } = script.wait_with_output().await.map_err(ssh_failed)?;
        if status.success() {
            return Ok(String::from_utf8_lossy(&stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&stderr);
        let lines: Vec<_> = errors.trim().lines().collect();
        let end = lines[lines.len().saturating_sub(ERROR_LINES)..].join("\n");
        let reason = if end.is_empty() { status.to_string() } else { end };
        Err(CliError::Failed(format!(
            "cannot {action} on {}: {reason}",
            self.name()
        )))
    }

    /// Runs `script` as the SSH user in the temporary directory, with `input` as its standard input.
    pub async fn feed(
        &self,
        action: &str,
        script: &str,
        mut input: impl AsyncRead + Unpin,
    ) -> Result<String, CliError> {
        let command = self.command("", &format!("cd {}; {script}", quote(self.fact("dir"))), None);
        let mut child = spawn(&command).await.map_err(ssh_failed)?;
        let copied = match &mut child.stdin {
            Some(stdin) => tokio::io::copy(&mut input, stdin).await.map(drop),
            None => Ok(()),
        };
        // The script's own error explains a broken pipe.
        let printed = self.finish(action, child).await?;
        copied
            .map(|()| printed)
            .map_err(|error| CliError::Failed(format!("cannot {action}: {error}")))
    }

    fn as_root(&self, script: &str) -> SshCommand {
        // With `-k`, sudo ignores its cache. It therefore always consumes the password, which the script must not see.
        match &self.root {
            Root::Already => self.command("", script, None),
            Root::Sudo => self.command("sudo -k -n ", script, None),
            Root::SudoWithPassword(password) => self.command("sudo -k -S -p '' ", script, Some(password)),
        }
    }

    fn command(&self, prefix: &str, script: &str, password: Option<&String>) -> SshCommand {
        let mut arguments = vec!["-oControlMaster=no".to_owned(), control_option(&self.control)];
        arguments.extend(self.target.arguments(format!("{prefix}{}", shell(script))));
        SshCommand {
            arguments,
            first_line: password.map(|password| format!("{password}\n")),
        }
    }
}

async fn spawn(command: &SshCommand) -> io::Result<Child> {
    let mut ssh = Command::new("ssh");
    ssh.args(&command.arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = ssh.spawn()?;
    if let (Some(stdin), Some(line)) = (&mut child.stdin, &command.first_line) {
        stdin.write_all(line.as_bytes()).await?;
    }
    Ok(child)
}

/// Reads the output of [`LOGIN`], and skips whatever the user's startup files print. Returns `None` if it ends early.
async fn read_facts(master: &mut Child) -> Option<HashMap<String, String>> {
    let mut lines = BufReader::new(master.stdout.as_mut()?).lines();
    let mut facts = HashMap::new();
    while !facts.contains_key("end") {
        let line = lines.next_line().await.ok()??;
        if let Some((key, value)) = line.strip_prefix("mesh ").and_then(|fact| fact.split_once('=')) {
            facts.insert(key.to_owned(), value.to_owned());
        }
    }
    Some(facts)
}

fn control_option(dir: &TempDir) -> String {
    format!("-oControlPath={}/ssh", dir.path().display())
}

/// Returns a command for the user's login shell that runs `script` with `sh`.
fn shell(script: &str) -> String {
    format!("sh -c {}", quote(&format!("{PROLOGUE}; {script}")))
}

/// Quotes `text` as one word for a shell.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "this function is passed to `map_err`"
)]
fn ssh_failed(error: io::Error) -> CliError {
    CliError::Failed(format!("cannot run ssh: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_survives_both_shells() {
        let text = "it's $(id) `id` \"a\" \\ ;\n*";
        let command = shell(&format!("printf %s {}", quote(text)));
        let printed = std::process::Command::new("sh")
            .args(["-c", &command])
            .output()
            .unwrap();
        assert_eq!(String::from_utf8(printed.stdout).unwrap(), text);
    }
}
