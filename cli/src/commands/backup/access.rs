//! Collects the location and the credentials of a repository. They are never arguments, which other users can see.

use std::collections::BTreeMap;
use std::env;
use std::io::{self, IsTerminal};

use clap::Args;
use mesh_api::backup::settings::{CA_CERTIFICATES, Passing, Refused};
use mesh_api::backup::{RepositoryAccess, password_in};

use crate::error::CliError;
use crate::output::Output;
use crate::prompt::read_secret;

const REPOSITORY: &str = "RESTIC_REPOSITORY";
const PASSWORD: &str = "RESTIC_PASSWORD";

/// The flags that name the files with a repository's credentials, and restic's options.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct RepositoryFlags {
    /// Read restic's variables, such as RESTIC_PASSWORD and AWS_ACCESS_KEY_ID, from this file [default: the environment]
    #[arg(long, value_name = "FILE")]
    #[allow(clippy::doc_markdown, reason = "the comment is a help text")]
    env_file: Option<String>,
    /// Read the repository's password from this file, instead of the variable or the terminal
    #[arg(long, value_name = "FILE")]
    password_file: Option<String>,
    /// Private key for SFTP, without a passphrase
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<String>,
    /// File with the SFTP server's public key [default: ~/.ssh/known_hosts]
    #[arg(long, value_name = "FILE", requires = "ssh_key")]
    #[allow(clippy::doc_markdown, reason = "the comment is a help text")]
    ssh_known_hosts: Option<String>,
    /// Set an extended option of restic, such as s3.bucket-lookup=dns
    #[arg(short, long = "option", value_name = "KEY=VALUE")]
    options: Vec<String>,
}

fn read_file(path: &str) -> Result<String, CliError> {
    mesh_text::read_file(path).map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })
}

fn read_password(path: &str) -> Result<String, CliError> {
    let text = mesh_text::intact(read_file(path)?).map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.trim().to_owned())
}

/// Parses the lines `NAME=value` of a file that a shell can also read. A password must mean the same to both, or plain
/// restic could not open the repository. Returns the number of the first line that is invalid.
fn parse_variables(text: &str) -> Result<BTreeMap<String, String>, usize> {
    let lines = text
        .lines()
        .map(str::trim)
        .zip(1..)
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    let parse = |line: &str| {
        let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=')?;
        let quoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let (value, special) = match (quoted('\''), quoted('"')) {
            (Some(value), _) => (value, "'"),
            (_, Some(value)) => (value, "\"$`\\"),
            _ => (value, "'\"$`\\ \t;&|<>()"),
        };
        (!value.contains(|it| special.contains(it)) && !mesh_text::is_damaged(line))
            .then(|| (name.to_owned(), value.to_owned()))
    };
    lines.map(|(line, number)| parse(line).ok_or(number)).collect()
}

/// Adds the variable `name` to `access`, or the contents of the file that it names.
fn add_variable(
    access: &mut RepositoryAccess,
    name: String,
    value: String,
    passing: Passing,
) -> Result<(), CliError> {
    match passing {
        Passing::Value => access.variables.insert(name, value),
        Passing::File if value.is_empty() => None,
        Passing::File if name == CA_CERTIFICATES => {
            let files: Result<Vec<_>, _> = value.split(',').map(read_file).collect();
            access.files.insert(name, files?.join("\n"))
        }
        Passing::File => access.files.insert(name, read_file(&value)?),
    };
    Ok(())
}

/// Adds an `option` of the form `KEY=VALUE` to `access`.
fn add_option(access: &mut RepositoryAccess, option: &str) -> Result<(), CliError> {
    let (name, value) = option.split_once('=').unwrap_or((option, ""));
    let name = name.to_lowercase();
    access
        .check_option(&name, value)
        .map_err(|reason| CliError::Usage(format!("cannot use the option {name}: {reason}")))?;
    if access.options.contains_key(&name) {
        return Err(CliError::Usage(format!("the option {name} is given twice")));
    }
    access.options.insert(name, value.to_owned());
    Ok(())
}

impl RepositoryFlags {
    /// Reads the credentials of the repository at `location`. With `repeats`, a typed password must be typed twice.
    pub fn read(
        &self,
        location: Option<String>,
        repeats: bool,
        output: &mut Output,
    ) -> Result<RepositoryAccess, CliError> {
        let usage = |text: String| Err(CliError::Usage(text));
        let mut variables = match &self.env_file {
            Some(path) => parse_variables(&read_file(path)?).map_err(|line| {
                CliError::Usage(format!("{path}, line {line}: expected NAME=value in UTF-8; put a value with special characters in single quotes"))
            })?,
            None => env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect(),
        };
        if location.as_deref().and_then(password_in).is_some() {
            return usage(format!(
                "other users can see the password in this argument; set {REPOSITORY} in --env-file"
            ));
        }
        let Some(location) = location.or(variables.remove(REPOSITORY)) else {
            return usage(format!(
                "specify the repository as an argument, or as {REPOSITORY} in --env-file"
            ));
        };
        let mut access = RepositoryAccess {
            location,
            ..RepositoryAccess::default()
        };
        let password = variables.remove(PASSWORD);
        for (name, value) in variables {
            match (access.passing(&name), &self.env_file) {
                (Ok(passing), _) => add_variable(&mut access, name, value, passing)?,
                (Err(reason), Some(path)) => return usage(format!("cannot use {name} in {path}: {reason}")),
                // Most of the environment is meant for other programs.
                (Err(Refused::Unrelated), None) => {}
                (Err(reason), None) => output.note(&format!("warning: ignoring {name}: {reason}")),
            }
        }
        for option in &self.options {
            add_option(&mut access, option)?;
        }
        if let Some(key) = &self.ssh_key {
            let default = || format!("{}/.ssh/known_hosts", env::var("HOME").unwrap_or_default());
            access.ssh_key = read_file(key)?;
            access.ssh_known_hosts = read_file(&self.ssh_known_hosts.clone().unwrap_or_else(default))?;
        } else if access.location.starts_with("sftp:") {
            return usage("SFTP needs a private key; add --ssh-key FILE".to_owned());
        }
        access.password = match (&self.password_file, password) {
            (Some(path), _) => read_password(path)?,
            (None, Some(password)) => password,
            (None, None) => prompt(repeats, output)?,
        };
        Ok(access)
    }
}

fn prompt(repeats: bool, output: &mut Output) -> Result<String, CliError> {
    let password = read_secret("Password of the repository: ", output)?;
    if password.is_empty() {
        return Err(CliError::Usage(format!(
            "the repository needs a password; set {PASSWORD}, or use --password-file"
        )));
    } else if repeats
        && io::stdin().is_terminal()
        && read_secret("Repeat the password: ", output)? != password
    {
        return Err(CliError::Failed(
            "the passwords do not match; nothing was changed".to_owned(),
        ));
    }
    Ok(password)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn all_files_of_a_private_ca_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["root", "other"].map(|name| {
            let path = dir.path().join(name);
            fs::write(&path, name).unwrap();
            path.display().to_string()
        });
        let mut access = RepositoryAccess::default();
        add_variable(
            &mut access,
            CA_CERTIFICATES.to_owned(),
            paths.join(","),
            Passing::File,
        )
        .unwrap();
        assert_eq!(access.files[CA_CERTIFICATES], "root\nother");
        assert!(access.variables.is_empty());
    }

    #[test]
    fn env_file_means_the_same_as_in_a_shell() {
        let parsed = parse_variables("# comment\nexport A='x $y'\n\nB=\"a b\"\nC=k/+=\n").unwrap();
        assert_eq!(parsed.values().collect::<Vec<_>>(), ["x $y", "a b", "k/+="]);
        for ambiguous in ["A=a$b", "A=\"a$b\"", "A=a b", "A", "A='a"] {
            assert_eq!(
                parse_variables(&format!("B=1\n{ambiguous}")),
                Err(2),
                "{ambiguous}"
            );
        }
    }
}
