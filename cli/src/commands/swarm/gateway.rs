//! The flags of `swarm init` and `swarm update` that configure the gateway.

use std::num::NonZeroU16;

use clap::Args;
use mesh_api::engine::Map;
use mesh_api::label;

/// Flags for the gateway's settings.
#[derive(Debug, Default, PartialEq, Args)]
pub struct GatewayFlags {
    /// Port on which the gateway serves HTTP [default for a new swarm: 80]
    #[arg(long = "gateway-http-port", value_name = "PORT")]
    http_port: Option<NonZeroU16>,
    /// Port on which the gateway serves HTTPS [default for a new swarm: 443]
    #[arg(long = "gateway-https-port", value_name = "PORT")]
    https_port: Option<NonZeroU16>,
    /// Run the gateway and keep private keys only on the nodes that match, such as node.labels.edge==true, or 'none' for
    /// no constraint
    #[arg(long = "gateway-constraint", value_name = "CONSTRAINT")]
    constraint: Option<String>,
    /// Subnet in which the gateways reach tasks, from /8 to /21. It cannot change after the first route [default for a new
    /// swarm: a free /18, normally 10.255.192.0/18]
    #[arg(long = "gateway-subnet", value_name = "CIDR")]
    subnet: Option<String>,
    /// Comma-separated addresses and subnets of the proxies that may report a client's address, or 'none'
    #[arg(long = "gateway-trusted-proxies", value_name = "LIST")]
    trusted_proxies: Option<String>,
    /// Expect a PROXY protocol header from the trusted proxies, instead of X-Forwarded-For
    #[arg(long = "gateway-proxy-protocol", value_name = "MODE", value_parser = ["on", "off"])]
    proxy_protocol: Option<String>,
    /// Port on which every node serves /.well-known/mesh/ready to load balancers, such as 8099, or 'none'
    #[arg(long, value_name = "PORT")]
    readiness_port: Option<String>,
}

impl GatewayFlags {
    /// Sets the cluster label of each flag that the user specified.
    pub fn apply(&self, labels: &mut Map) {
        let values = [
            (
                label::GATEWAY_HTTP_PORT,
                self.http_port.map(|port| port.to_string()),
            ),
            (
                label::GATEWAY_HTTPS_PORT,
                self.https_port.map(|port| port.to_string()),
            ),
            (
                label::GATEWAY_CONSTRAINT,
                self.constraint
                    .clone()
                    .map(|it| if it.is_empty() { "none".to_owned() } else { it }),
            ),
            (label::GATEWAY_SUBNET, self.subnet.clone()),
            (label::GATEWAY_TRUSTED_PROXIES, self.trusted_proxies.clone()),
            (label::GATEWAY_PROXY_PROTOCOL, self.proxy_protocol.clone()),
            (label::READINESS_PORT, self.readiness_port.clone()),
        ];
        labels.extend(
            values
                .into_iter()
                .filter_map(|(key, value)| Some((key.to_owned(), value?))),
        );
    }
}
