//! Rewrites a request to create a Docker Engine container, so that the container joins overlay networks through the
//! sandbox that [`mesh_standalone::Attachments`] provides.

use std::collections::BTreeMap;

use async_trait::async_trait;
use mesh_rpc::proto::{AttachRequest, AttachedNetwork};
use mesh_standalone::EngineContainers;
use serde_json::{Map, Value};

use super::Engine;
use crate::error::ApiError;

/// The prefix of the network mode that shares another container's network namespace.
const CONTAINER_MODE: &str = "container:";

#[async_trait]
impl EngineContainers for Engine {
    async fn namespace_users(&self) -> Option<BTreeMap<String, String>> {
        let containers = self.inspect("/containers/json?all=true").await?;
        let mut users = BTreeMap::new();
        for container in containers.as_array().into_iter().flatten() {
            let mode = container["HostConfig"]["NetworkMode"]
                .as_str()
                .unwrap_or_default();
            if let Some(sandbox) = mode.strip_prefix(CONTAINER_MODE)
                && let Some(user) = container["Id"].as_str()
            {
                users.entry(sandbox.to_owned()).or_insert_with(|| user.to_owned());
            }
        }
        Some(users)
    }

    async fn wait_removed(&self, container: &str) {
        Engine::wait_removed(self, container).await;
    }
}

/// Builds the request that attaches a container to its overlay networks. `container` is the JSON body of Docker's
/// container create request. Returns `None` if the network mode is one of the engine's built-in modes.
pub fn attach_request(container: &Value, name: &str) -> Option<AttachRequest> {
    let mode = container["HostConfig"]["NetworkMode"]
        .as_str()
        .unwrap_or_default();
    if matches!(mode, "" | "default" | "bridge" | "host" | "none") || mode.starts_with(CONTAINER_MODE) {
        return None;
    }
    let endpoints = &container["NetworkingConfig"]["EndpointsConfig"];
    let further = endpoints
        .as_object()
        .into_iter()
        .flat_map(Map::keys)
        .map(String::as_str);
    let joined = |network: &str| {
        let aliases = endpoints[network]["Aliases"].as_array().into_iter().flatten();
        let aliases = aliases
            .filter_map(|alias| Some(alias.as_str()?.to_owned()))
            .collect();
        AttachedNetwork {
            network: network.to_owned(),
            aliases,
        }
    };
    Some(AttachRequest {
        networks: [mode]
            .into_iter()
            .chain(further.filter(|network| *network != mode))
            .map(joined)
            .collect(),
        name: name.to_owned(),
        hostname: container["Hostname"].as_str().unwrap_or_default().to_owned(),
        ports: None,
    })
}

/// Rewrites a container create request so that the new container shares the network namespace of the container
/// `sandbox`. Also clears the request's host name, exposed ports and network configuration. Fails if the request
/// publishes ports or sets a static IPv4 address.
pub fn share_network_namespace(container: &mut Value, sandbox: &str) -> Result<(), ApiError> {
    let host = &mut container["HostConfig"];
    if host["PortBindings"]
        .as_object()
        .is_some_and(|ports| !ports.is_empty())
        || host["PublishAllPorts"] == true
    {
        let reason = "on this node, only services can publish ports on overlay networks: use `service create -p`, \
             or remove the option";
        return Err(ApiError::unsupported("HostConfig.PortBindings", reason));
    }
    host["NetworkMode"] = format!("{CONTAINER_MODE}{sandbox}").into();
    let endpoints = container["NetworkingConfig"]["EndpointsConfig"].as_object();
    let has_address = |endpoint: &Value| {
        endpoint["IPAMConfig"]["IPv4Address"]
            .as_str()
            .is_some_and(|address| !address.is_empty())
    };
    if endpoints.is_some_and(|endpoints| endpoints.values().any(has_address)) {
        return Err(ApiError::unsupported(
            "IPAMConfig.IPv4Address",
            "the managers assign addresses on overlay networks: remove the option",
        ));
    }
    for field in ["Hostname", "ExposedPorts", "NetworkingConfig"] {
        container[field] = Value::Null;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn attach_request_contains_networks_and_their_aliases() {
        let endpoints = json!({"app": {"Aliases": ["b", "c"]}, "back": {"Aliases": null}});
        let networks_for = |mode: &str, endpoints: &Value| {
            let container = json!({"HostConfig": {"NetworkMode": mode}, "NetworkingConfig": {"EndpointsConfig": endpoints}});
            let built = attach_request(&container, "mine")?;
            Some(
                built
                    .networks
                    .into_iter()
                    .map(|joined| (joined.network, joined.aliases))
                    .collect::<Vec<_>>(),
            )
        };
        let names = vec!["b".to_owned(), "c".to_owned()];
        assert_eq!(
            networks_for("back", &endpoints),
            Some(vec![("back".to_owned(), vec![]), ("app".to_owned(), names)])
        );
        for mode in ["", "default", "bridge", "host", "none", "container:abc"] {
            assert_eq!(networks_for(mode, &json!({})), None, "{mode}");
        }
    }
}
