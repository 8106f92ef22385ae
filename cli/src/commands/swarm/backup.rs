//! The `meshctl swarm backup`, `backup-key` and `restore` commands. The daemon encrypts and decrypts the backups.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use hyper::Method;
use mesh_api::mesh::{BackupKey, BackupRequest, RestoreRequest, RestoredCluster};

use super::join_token::join_command;
use super::unlock_key;
use crate::client::Client;
use crate::error::CliError;
use crate::http::upload::Source;
use crate::output::Output;
use crate::output::file::OutputFile;
use crate::output::text::plural;
use crate::prompt::read_secret_bytes;
use crate::terminal::check_stdout_is_redirected;

/// Maximum size of a key file, in bytes.
const KEY_FILE_MAX: u64 = 4096;

/// Arguments of `meshctl swarm backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm backup cluster.backup\n  meshctl swarm backup --key-file backup.key cluster.backup"
)]
pub struct BackupArgs {
    /// File to write, or '-' for STDOUT. An existing file is replaced only after the backup has succeeded
    #[arg(value_name = "FILE")]
    file: String,
    /// Encrypt with the contents of this file, instead of a passphrase from the terminal or STDIN
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,
}

/// Arguments of `meshctl swarm restore`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm restore cluster.backup\n  meshctl swarm restore --key-file backup.key --advertise-addr 192.0.2.21 cluster.backup\n  meshctl swarm restore --replace-node n1 cluster.backup"
)]
pub struct RestoreArgs {
    /// Backup to read, or '-' for STDIN
    #[arg(value_name = "FILE")]
    file: String,
    /// Decrypt with the contents of this file, instead of a passphrase from the terminal or STDIN
    #[arg(long, value_name = "FILE", required_if_eq("file", "-"))]
    key_file: Option<String>,
    #[command(flatten)]
    node: RestoredNodeFlags,
}

/// The settings of the node that becomes the only manager of a restored cluster.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct RestoredNodeFlags {
    /// Take over the ID, labels and tasks that NODE has in the backup, instead of adding a new node. Use this flag on
    /// the machine that has the volumes of NODE
    #[arg(long, value_name = "NODE")]
    replace_node: Option<String>,
    /// Remove NODE from the restored swarm before it can connect. Use this flag for a node that you no longer trust
    #[arg(long, value_name = "NODE")]
    remove_node: Vec<String>,
    #[arg(help = "Advertised address (format: <ip|interface>[:port])")]
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    #[arg(help = "Listen address (format: <ip>[:port]) [default: 0.0.0.0:2377]")]
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen_addr: Option<String>,
    /// Address or interface to use for data path traffic [default: the advertised address]
    #[arg(long, value_name = "ADDRESS")]
    data_path_addr: Option<String>,
    /// Availability of the node [default: that of the replaced node, or active]
    #[arg(long, value_name = "AVAILABILITY", value_parser = ["active", "pause", "drain"])]
    availability: Option<String>,
    /// Container runtime for the tasks of this node [default: the value of meshd --runtime, or auto]
    #[arg(long, value_name = "RUNTIME", value_parser = ["auto", "docker", "native"])]
    runtime: Option<String>,
}

impl From<RestoredNodeFlags> for RestoreRequest {
    fn from(flags: RestoredNodeFlags) -> Self {
        Self {
            passphrase: String::new(),
            listen_addr: flags.listen_addr.unwrap_or_default(),
            advertise_addr: flags.advertise_addr.unwrap_or_default(),
            data_path_addr: flags.data_path_addr.unwrap_or_default(),
            availability: flags.availability.unwrap_or_default(),
            runtime: flags.runtime.unwrap_or_default(),
            replace_node: flags.replace_node.unwrap_or_default(),
            remove_nodes: flags.remove_node,
        }
    }
}

/// Downloads an encrypted backup and saves it.
pub async fn backup(args: BackupArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let BackupArgs { file, key_file } = args;
    if file == "-" {
        check_stdout_is_redirected()?;
    }
    let resolve = |path: &String| fs::canonicalize(path).ok();
    if resolve(&file).is_some_and(|file| Some(file) == key_file.as_ref().and_then(resolve)) {
        return Err(CliError::Usage(format!(
            "{file} is the key file; write the backup to another file"
        )));
    }
    let passphrase = read_passphrase(key_file.as_deref(), "Passphrase for the backup: ", output)?;
    let is_typed = key_file.is_none() && io::stdin().is_terminal();
    if is_typed && read_passphrase(None, "Repeat the passphrase: ", output)? != passphrase {
        return Err(CliError::Failed(
            "the passphrases do not match; no backup was written".to_owned(),
        ));
    }
    let backup = client
        .http()
        .post_for_bytes("/mesh/v1/backup", &BackupRequest { passphrase })
        .await?;
    if file == "-" {
        // With `CliError::Output`, a broken pipe would print no message.
        return output
            .bytes(&backup)
            .map_err(|error| CliError::Failed(format!("cannot write the backup: {error}")));
    }
    let mut saved = OutputFile::create(Path::new(&file), 0o600)?;
    saved.write(&backup)?;
    saved.finish()?;
    Ok(output.line(&format!(
        "Saved the backup to {file}. It does not contain volumes or images."
    ))?)
}

/// Prints the key that encrypts the managers' automatic backups.
pub async fn key(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let BackupKey { key } = client.http().get("/mesh/v1/backup/key").await?;
    Ok(output.line(&key)?)
}

/// Uploads a backup, from which the daemon starts a cluster, and prints the next steps.
pub async fn restore(args: RestoreArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let backup = match args.file.as_str() {
        "-" => Source::standard_input("pipe in a backup, or specify a file")?,
        path => Source::file(path)?,
    };
    let request = RestoreRequest {
        passphrase: read_passphrase(args.key_file.as_deref(), "Passphrase or backup key: ", output)?,
        ..args.node.into()
    };
    let mut line = serde_json::to_vec(&request).map_err(io::Error::from)?;
    line.push(b'\n');
    let restored = client
        .http()
        .upload(Method::POST, "/mesh/v1/restore", backup.with_prefix(line))
        .await?;
    explain_takeover(&restored, client, output).await?;
    show_unlock_key(client, output).await
}

/// Lists the numbers of restored objects.
pub fn counts(
    &RestoredCluster {
        services,
        networks,
        secrets,
        configs,
        ..
    }: &RestoredCluster,
) -> String {
    let counts = [
        (services, "service"),
        (networks, "network"),
        (secrets, "secret"),
        (configs, "config"),
    ];
    counts.map(|(count, noun)| plural(count, noun)).join(", ")
}

/// Prints the next steps for a restored cluster that takes over the old workers.
pub async fn explain_takeover(
    restored: &RestoredCluster,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let node_id = &restored.node_id;
    output.line(&format!(
        "Swarm restored: current node ({node_id}) is now its only manager.\n Restored: {}\n Encryption between nodes: {}, as in the backup\n\n\
         Workers reconnect by themselves, except those behind NAT or with only IPv6 if the manager's address is new.\n\
         If `meshctl node ls` still shows a worker as Unknown after 30 seconds,\n\
         run the following command on that worker within 5 minutes to keep its tasks:\n\n    {}\n\n\
         On a worker with only IPv6, specify this manager's IPv6 address in that command.\n\
         Restore the volumes that `meshctl volume ls --cluster` shows as unreachable. Then remove the nodes that\n\
         are permanently lost with `meshctl node rm --force`, and add more managers.\n\
         Store the key from `meshctl swarm backup-key` again, because the restore may have reverted it.",
        counts(restored),
        client.swarm().await?.encryption.stage,
        join_command(client, false).await?,
    ))?;
    Ok(())
}

/// Prints the unlock key if the restored cluster has autolock.
pub async fn show_unlock_key(client: &Client, output: &mut Output) -> Result<(), CliError> {
    if client.unlock_key().await?.is_empty() {
        return Ok(());
    }
    output.line("")?;
    unlock_key::show(client, output).await
}

/// Removes Unicode whitespace from both ends of a passphrase, as when existing backups were encrypted with it.
fn trim_line(line: &[u8]) -> &[u8] {
    str::from_utf8(line).map_or(line, |text| text.trim().as_bytes())
}

/// Reads a passphrase from `key_file`, or else from standard input, and returns it in base64. Whitespace at both ends
/// is ignored, so a key works in the same way whether it is typed or stored in a file.
fn read_passphrase(key_file: Option<&str>, prompt: &str, output: &mut Output) -> Result<String, CliError> {
    let mut key = Vec::new();
    match key_file {
        Some(path) => {
            let read = File::open(path).and_then(|file| file.take(KEY_FILE_MAX + 1).read_to_end(&mut key));
            let length = read.map_err(|source| CliError::File {
                path: path.to_owned(),
                source,
            })?;
            if length as u64 > KEY_FILE_MAX {
                return Err(CliError::Usage(format!(
                    "the key file {path} is larger than {KEY_FILE_MAX} bytes"
                )));
            }
        }
        None => key = trim_line(&read_secret_bytes(prompt, output)?).to_vec(),
    }
    match key.trim_ascii() {
        [] => Err(CliError::Usage(
            "the passphrase or key file is empty; backups are always encrypted".to_owned(),
        )),
        key => Ok(BASE64_STANDARD.encode(key)),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn piped_passphrase_loses_unicode_whitespace_but_keeps_its_mark() {
        assert_eq!(
            super::trim_line("\u{feff}key\u{a0}\r\n".as_bytes()),
            "\u{feff}key".as_bytes()
        );
    }
}
