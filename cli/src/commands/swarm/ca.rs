//! The `meshctl swarm ca` command.

use std::time::Duration;

use clap::Args;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::node::Node;
use mesh_api::engine::swarm::Swarm;

use super::settings::refuse_external_ca;
use crate::client::{Client, Rotate};
use crate::commands::force_counter::increment;
use crate::error::CliError;
use crate::output::Output;
use crate::parse::units;

/// Interval at which the progress of a CA rotation is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `meshctl swarm ca`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl swarm ca\n  meshctl swarm ca --rotate\n  meshctl swarm ca --rotate --detach --cert-expiry 720h"
)]
pub struct CaArgs {
    /// Rotate the swarm CA: create a new root certificate and new join tokens, and issue a new certificate to each node
    #[arg(long)]
    rotate: bool,
    /// Validity period for node certificates (ns|us|ms|s|m|h). Requires --rotate
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    cert_expiry: Option<i64>,
    /// Exit immediately instead of waiting for the root rotation to converge
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Docker flag that is not supported; using it is an error
    #[arg(long, hide = true, value_name = "FILE")]
    ca_cert: Option<String>,
    /// Docker flag that is not supported; using it is an error
    #[arg(long, hide = true, value_name = "FILE")]
    ca_key: Option<String>,
    /// Docker flag that is not supported; using it is an error
    #[arg(long, hide = true, value_name = "VALUE")]
    external_ca: Option<String>,
}

impl CaArgs {
    fn check(&self) -> Result<(), CliError> {
        refuse_external_ca(self.external_ca.as_deref())?;
        for (flag, given) in [("ca-cert", &self.ca_cert), ("ca-key", &self.ca_key)] {
            if given.is_some() {
                return Err(CliError::Usage(format!(
                    "--{flag} is not supported: the managers create the root certificate and its key themselves"
                )));
            }
        }
        if self.cert_expiry.is_some() && !self.rotate {
            return Err(CliError::Usage(
                "`--cert-expiry` flag requires the `--rotate` flag to update the CA (to change only the \
                 expiry, use `meshctl swarm update --cert-expiry`)"
                    .to_owned(),
            ));
        }
        Ok(())
    }
}

/// Prints the root CA certificate. With `--rotate`, first rotates the CA and waits for the rotation to finish. With
/// `--rotate --detach`, only starts the rotation and prints nothing.
pub async fn run(args: &CaArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    args.check()?;
    let before = client.swarm().await?;
    if !args.rotate {
        return show(&before, output);
    }
    let mut spec = before.spec.clone();
    spec.ca_config.force_rotate = increment("ForceRotate", spec.ca_config.force_rotate)?;
    if let Some(expiry) = args.cert_expiry {
        spec.ca_config.node_cert_expiry = expiry;
    }
    client
        .update_swarm(before.version.index, &spec, Rotate::default())
        .await?;
    if args.detach {
        return Ok(());
    }
    let after = tokio::select! {
        after = wait_for_rotation(&before, args.quiet, client, output) => after?,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            output.note("Operation continuing in background.");
            output.note("Use `meshctl swarm inspect --format '{{.RootRotationInProgress}}'` to check progress.");
            return Ok(());
        }
    };
    show(&after, output)
}

fn show(swarm: &Swarm, output: &mut Output) -> Result<(), CliError> {
    match swarm.tls_info.trust_root.trim() {
        "" => Err(CliError::Failed("no CA information available".to_owned())),
        root => Ok(output.line(root)?),
    }
}

/// Polls until every node has a certificate signed by the new root, and returns the updated swarm.
async fn wait_for_rotation(
    before: &Swarm,
    quiet: bool,
    client: &Client,
    output: &mut Output,
) -> Result<Swarm, CliError> {
    let mut printed = String::new();
    loop {
        let swarm = client.swarm().await?;
        let changed = swarm.tls_info.cert_issuer_public_key != before.tls_info.cert_issuer_public_key;
        if changed && !quiet {
            let nodes = client.nodes(&Filters::default()).await?;
            let line = progress(&swarm.tls_info.cert_issuer_public_key, &nodes);
            if line != printed {
                output.note(&line);
                printed = line;
            }
        }
        if changed && !swarm.root_rotation_in_progress {
            return Ok(swarm);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the progress line of a CA rotation. `key` is the public key of the new root CA. The line counts the nodes
/// that have a certificate from that CA. It also names each node that is down and still has an old certificate.
fn progress(key: &str, nodes: &[Node]) -> String {
    let is_missing = |node: &&Node| {
        node.description
            .tls_info
            .as_ref()
            .is_none_or(|tls| tls.cert_issuer_public_key != key)
    };
    let missing: Vec<_> = nodes.iter().filter(is_missing).collect();
    let line = format!(
        "rotated TLS certificates: {}/{} nodes",
        nodes.len() - missing.len(),
        nodes.len()
    );
    let unreachable = missing.iter().filter(|node| node.status.state == "down");
    let unreachable: Vec<_> = unreachable
        .map(|node| node.description.hostname.as_str())
        .collect();
    match unreachable.as_slice() {
        [] => line,
        unreachable => format!(
            "{line} (waiting for unreachable nodes {}; start them, or remove them with `meshctl node rm \
             --force`)",
            unreachable.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    #[test]
    fn ca_rotation_progress_includes_nodes_that_are_down() {
        let node = |name: &str, state: &str, key: &str| {
            let text = format!(
                r#"{{"Description":{{"Hostname":"{name}","TLSInfo":{{"CertIssuerPublicKey":"{key}"}}}},
                "Status":{{"State":"{state}"}}}}"#
            );
            decode::<Node>(text.as_bytes()).unwrap()
        };
        // Node `n2` has an old certificate and is in the state `unknown`. A node in that state may still be connected
        // to the managers, so the progress message must not call it unreachable.
        let mut nodes = vec![node("n1", "ready", "new"), node("n2", "unknown", "old")];
        assert_eq!(progress("new", &nodes), "rotated TLS certificates: 1/2 nodes");
        nodes.push(node("n3", "down", "old"));
        assert_eq!(
            progress("new", &nodes),
            "rotated TLS certificates: 1/3 nodes (waiting for unreachable nodes n3; start them, or remove \
             them with `meshctl node rm --force`)"
        );
    }
}
