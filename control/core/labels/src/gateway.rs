//! The cluster labels that configure the gateway. A cluster update that omits them keeps them.

use ipnet::IpNet;

use crate::route;
use crate::value::{Value, ValueError};

crate::labels!(GatewayValues for Cluster {
    /// Sets the gateway's port for HTTP. `--gateway-http-port` sets this label.
    GATEWAY_HTTP_PORT = "mesh.gateway.http-port" => http_port: u16 {
        since: 4,
        parse: port => "A TCP port",
        default: 80 => "`80`",
        if_invalid: 80 => "`80`",
    }

    /// Sets the gateway's port for HTTPS. `--gateway-https-port` sets this label.
    GATEWAY_HTTPS_PORT = "mesh.gateway.https-port" => https_port: u16 {
        since: 4,
        parse: port => "A TCP port",
        default: 443 => "`443`",
        if_invalid: 443 => "`443`",
    }

    /// Selects the nodes that run the gateway and receive private keys. `--gateway-constraint` sets this label.
    GATEWAY_CONSTRAINT = "mesh.gateway.constraint" => constraint: Option<String> {
        since: 4,
        parse: |value| Ok((value.text != "none").then(|| value.text.to_owned()))
            => "`none`, or a placement constraint on `node.labels.KEY`, `node.role` or `node.id`",
        default: None => "`none`",
        if_invalid: Some(String::new()) => "no node",
    }

    /// Reserves the subnet in which the gateways reach tasks. It cannot change after the cluster's first route.
    /// `--gateway-subnet` sets this label.
    GATEWAY_SUBNET = "mesh.gateway.subnet" => subnet: Option<IpNet> {
        since: 4,
        parse: subnet => "An IPv4 subnet from /8 to /21",
        default: None => "`swarm init` sets a free /18, normally `10.255.192.0/18`",
        if_invalid: None => "no subnet",
    }

    /// Lists the proxies in front of the gateway that may report a client's address. `--gateway-trusted-proxies` sets
    /// this label.
    GATEWAY_TRUSTED_PROXIES = "mesh.gateway.trusted-proxies" => trusted_proxies: Vec<IpNet> {
        since: 4,
        parse: |value| if value.text == "none" { Ok(Vec::new()) } else { route::subnets(value) }
            => "`none`, or up to 100 comma-separated addresses and subnets",
        default: Vec::new() => "`none`",
        if_invalid: Vec::new() => "`none`",
    }

    /// Expects a PROXY protocol header from the trusted proxies. `--gateway-proxy-protocol` sets this label.
    GATEWAY_PROXY_PROTOCOL = "mesh.gateway.proxy-protocol" => proxy_protocol: bool {
        since: 4,
        parse: Value::switch => "`on`, `off`",
        default: false => "`off`",
        if_invalid: true => "`on`",
    }

    /// Serves the readiness URL on this port of every node, even without routes. `--readiness-port` sets this label.
    READINESS_PORT = "mesh.readiness-port" => readiness_port: Option<u16> {
        since: 4,
        parse: |value| (value.text != "none").then(|| port(value)).transpose() => "`none`, or a TCP port",
        default: None => "`none`",
        if_invalid: None => "`none`",
    }
});

impl GatewayValues {
    /// Returns the HTTP and HTTPS ports.
    pub fn ports(&self) -> [u16; 2] {
        [self.http_port, self.https_port]
    }
}

fn port(value: Value) -> Result<u16, ValueError> {
    value.parse_as("port", "a number from 1 to 65535", route::port)
}

/// Parses a subnet that has addresses for tasks after its first /22, which belongs to the gateways.
fn subnet(value: Value) -> Result<Option<IpNet>, ValueError> {
    value.parse_as(
        "subnet",
        "an IPv4 subnet from /8 to /21, such as 172.29.0.0/18",
        |text| {
            text.parse()
                .ok()
                .filter(|it: &IpNet| (8..=21).contains(&it.prefix_len()))
                .map(Some)
        },
    )
}
