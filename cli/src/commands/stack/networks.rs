//! Checks the networks of a stack against those that already exist.

use ipnet::IpNet;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::network::{ENCRYPTED_OPTION, MTU_OPTION, Network, NetworkCreate, VNI_OPTION};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Fails if one of the external `networks` is missing or is not a cluster network.
pub async fn check_external(networks: &[String], client: &Client) -> Result<(), CliError> {
    let all = if networks.is_empty() {
        Vec::new()
    } else {
        client.networks(&Filters::default()).await?
    };
    for name in networks {
        let invalid = |reason: String| {
            CliError::Failed(format!("network {name:?} is declared as external, but {reason}"))
        };
        match all
            .iter()
            .filter(|it| it.name == *name || it.id == *name)
            .max_by_key(|it| it.scope == "swarm")
        {
            Some(network) if network.scope == "swarm" => {}
            Some(network) => {
                let scope = &network.scope;
                return Err(invalid(format!(
                    "it is not in the right scope: {scope:?} instead of \"swarm\""
                )));
            }
            None => {
                return Err(invalid(format!(
                    "could not be found. You need to create a swarm-scoped network before the stack is deployed: \
                     `meshctl network create {name}`"
                )));
            }
        }
    }
    Ok(())
}

/// Fails if `wanted` would behave differently from the existing network `current`, other than in `attachable`.
/// Warns about differences that have no effect on the network's behaviour.
pub fn check_unchanged(
    wanted: &NetworkCreate,
    current: &Network,
    output: &mut Output,
) -> Result<(), CliError> {
    let range = wanted
        .ipam
        .as_ref()
        .and_then(|ipam| ipam.config.first())
        .cloned()
        .unwrap_or_default();
    let present = current.ipam.config.first().cloned().unwrap_or_default();
    let subnet = |text: &str| text.parse().ok().map(|net: IpNet| net.trunc());
    let differences = [
        ("internal", wanted.internal != current.internal),
        (
            ENCRYPTED_OPTION,
            wanted.options.contains_key(ENCRYPTED_OPTION) != current.options.contains_key(ENCRYPTED_OPTION),
        ),
        (
            MTU_OPTION,
            wanted.options.get(MTU_OPTION) != current.options.get(MTU_OPTION),
        ),
        (
            "subnet",
            !range.subnet.is_empty() && subnet(&range.subnet) != subnet(&present.subnet),
        ),
        (
            "gateway",
            !range.gateway.is_empty() && range.gateway != present.gateway,
        ),
        ("ip_range", subnet(&range.ip_range) != subnet(&present.ip_range)),
    ];
    let name = &wanted.name;
    if let Some((setting, _)) = differences.into_iter().find(|(_, differs)| *differs) {
        return Err(CliError::Failed(format!(
            "network {name} already exists with another value of `{setting}`; that cannot be changed, so rename the \
             network in the Compose file, or restore the value that `meshctl network inspect {name}` shows"
        )));
    }
    if wanted.labels != current.labels
        || !wanted
            .options
            .iter()
            .eq(current.options.iter().filter(|(key, _)| *key != VNI_OPTION))
    {
        output.note(&format!(
            "warning: network {name} keeps its labels and driver options, which cannot be changed"
        ));
    }
    Ok(())
}
