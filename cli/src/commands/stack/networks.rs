//! Checks a stack's external networks. Only the connected node knows its local networks, which a user may mean.

use mesh_api::engine::filter::Filters;

use crate::client::Client;
use crate::error::CliError;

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
