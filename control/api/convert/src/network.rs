//! Networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use mesh_api::engine::Map;
use mesh_api::engine::network::{
    ENCRYPTED_OPTION, Ipam, IpamConfig, MTU_OPTION, Network as WireNetwork, NetworkCreate, OVERLAY,
    VNI_OPTION,
};
use mesh_core::assignment::NetworkView;
use mesh_core::id::NetworkId;
use mesh_core::label;
use mesh_core::object::{EndpointId, Network};
use mesh_core::spec::NetworkSpec;

use super::ConvertError;
use super::{labels, service, time_text};

/// Least MTU that IPv4 allows (RFC 791), and the largest packet there is.
const MTU_RANGE: std::ops::RangeInclusive<u16> = 68..=65_535;

/// The wanted network.
pub fn spec(wire: &NetworkCreate) -> Result<NetworkSpec, ConvertError> {
    refuse_unsupported(wire)?;
    let (subnet, gateway) = range(wire.ipam.as_ref())?;
    let mut labels = labels("Labels", &wire.labels)?;
    labels.extend(encrypted(wire)?.map(|said| (label::ENCRYPTED.to_owned(), said.clone())));
    Ok(NetworkSpec {
        name: service::name("Name", &wire.name)?,
        labels,
        subnet,
        gateway,
        internal: wire.internal,
        attachable: wire.attachable,
        ingress: wire.ingress,
        mtu: mtu(&wire.options)?,
    })
}

fn refuse_unsupported(wire: &NetworkCreate) -> Result<(), ConvertError> {
    if wire.driver != OVERLAY {
        let reason = format!(
            "{:?}: networks of one node, as `docker compose up` makes them, need a Docker Engine, which this node does not \
             use; those of the mesh are overlays (`-d overlay`), and `docker stack deploy` makes them",
            wire.driver
        );
        return Err(ConvertError::field("Driver", reason));
    }
    if !matches!(wire.scope.as_str(), "" | "swarm") {
        return Err(ConvertError::field("Scope", format!("{:?}: swarm is expected", wire.scope)));
    }
    if wire.enable_ipv6 == Some(true) {
        return Err(ConvertError::unsupported("EnableIPv6", "networks carry IPv4"));
    }
    if wire.enable_ipv4 == Some(false) {
        return Err(ConvertError::unsupported("EnableIPv4", "networks carry IPv4"));
    }
    if wire.config_only || wire.config_from.is_some() {
        return Err(ConvertError::unsupported("ConfigOnly", "leave it out"));
    }
    match wire.options.keys().find(|key| ![ENCRYPTED_OPTION, MTU_OPTION].contains(&key.as_str())) {
        Some(key) => Err(ConvertError::unsupported(
            format!("Options[{key}]"),
            format!("there are {ENCRYPTED_OPTION} and {MTU_OPTION}"),
        )),
        None => Ok(()),
    }
}

/// The value of the option that asks for encryption. Swarm encrypts whatever it is, even `false`: a no is refused, so that
/// nobody gets another thing than he believes.
fn encrypted(wire: &NetworkCreate) -> Result<Option<&String>, ConvertError> {
    let field = format!("Options[{ENCRYPTED_OPTION}]");
    match wire.options.get(ENCRYPTED_OPTION) {
        Some(_) if wire.ingress => {
            Err(ConvertError::unsupported(field, "requests to published ports travel on as they came"))
        }
        Some(text) if !["", "true", "yes", "on", "1"].contains(&text.to_lowercase().as_str()) => {
            Err(ConvertError::field(field, format!("{text:?}: give true, or leave the option out")))
        }
        said => Ok(said),
    }
}

fn mtu(options: &Map) -> Result<Option<u16>, ConvertError> {
    let Some(text) = options.get(MTU_OPTION) else { return Ok(None) };
    match text.parse() {
        Ok(mtu) if MTU_RANGE.contains(&mtu) => Ok(Some(mtu)),
        _ => {
            Err(ConvertError::field(format!("Options[{MTU_OPTION}]"), format!("{text:?} is no MTU in bytes")))
        }
    }
}

fn range(ipam: Option<&Ipam>) -> Result<(Option<IpNet>, Option<IpAddr>), ConvertError> {
    let Some(ipam) = ipam else { return Ok((None, None)) };
    if !matches!(ipam.driver.as_str(), "" | "default") || !ipam.options.is_empty() {
        return Err(ConvertError::unsupported("IPAM.Driver", "the mesh gives the addresses"));
    }
    let config = match ipam.config.as_slice() {
        [] => return Ok((None, None)),
        [one] => one,
        _ => return Err(ConvertError::unsupported("IPAM.Config", "a network has one address range")),
    };
    if !config.ip_range.is_empty() {
        return Err(ConvertError::unsupported("IPAM.Config[0].IPRange", "give the range as the subnet"));
    }
    if !config.auxiliary_addresses.is_empty() {
        return Err(ConvertError::unsupported("IPAM.Config[0].AuxiliaryAddresses", "leave it out"));
    }
    let subnet = subnet("IPAM.Config[0].Subnet", &config.subnet)?;
    Ok((subnet, gateway(&config.gateway, subnet)?))
}

/// A range whose host bits are zero; `None` for empty text.
pub fn subnet(field: &str, text: &str) -> Result<Option<IpNet>, ConvertError> {
    if text.is_empty() {
        return Ok(None);
    }
    let net: IpNet = text
        .parse()
        .map_err(|_| ConvertError::field(field, format!("{text:?} is no CIDR such as 10.1.0.0/24")))?;
    if net.trunc() != net {
        return Err(ConvertError::field(
            field,
            format!("{text} has bits beyond its prefix; {} is meant?", net.trunc()),
        ));
    }
    match net {
        IpNet::V4(_) => Ok(Some(net)),
        IpNet::V6(_) => Err(ConvertError::unsupported(field, "networks carry IPv4")),
    }
}

fn gateway(text: &str, subnet: Option<IpNet>) -> Result<Option<IpAddr>, ConvertError> {
    const FIELD: &str = "IPAM.Config[0].Gateway";
    if text.is_empty() {
        return Ok(None);
    }
    let address: IpAddr =
        text.parse().map_err(|_| ConvertError::field(FIELD, format!("{text:?} is no address")))?;
    match subnet {
        Some(subnet) if subnet.contains(&address) => Ok(Some(address)),
        Some(subnet) => Err(ConvertError::field(FIELD, format!("{address} is outside of {subnet}"))),
        None => Err(ConvertError::field(FIELD, "a gateway needs a subnet (--subnet)")),
    }
}

/// The network, as the API shows it.
pub fn show(network: &Network) -> WireNetwork {
    let mut options = Map::from([(VNI_OPTION.to_owned(), network.vni.0.to_string())]);
    options.extend(network.spec.mtu.map(|mtu| (MTU_OPTION.to_owned(), mtu.to_string())));
    let mut labels = network.spec.labels.clone();
    options.extend(labels.remove(label::ENCRYPTED).map(|said| (ENCRYPTED_OPTION.to_owned(), said)));
    WireNetwork {
        name: network.spec.name.to_string(),
        id: network.id.to_string(),
        created: time_text(network.meta.created_at),
        scope: "swarm".to_owned(),
        driver: OVERLAY.to_owned(),
        enable_ipv6: false,
        ipam: Ipam {
            driver: "default".to_owned(),
            options: Map::new(),
            config: vec![IpamConfig {
                subnet: network.subnet.to_string(),
                gateway: network.gateway.to_string(),
                ..IpamConfig::default()
            }],
        },
        internal: network.spec.internal,
        attachable: network.spec.attachable,
        ingress: network.spec.ingress,
        containers: BTreeMap::new(),
        options,
        labels,
    }
}

/// The same of what a node without a store knows of it.
pub fn show_view(id: NetworkId, network: &NetworkView) -> WireNetwork {
    let range = IpamConfig {
        subnet: network.subnet.to_string(),
        gateway: network.gateway.to_string(),
        ..IpamConfig::default()
    };
    let mut options = Map::from([(VNI_OPTION.to_owned(), network.vni.0.to_string())]);
    options.extend(network.encrypted.then(|| (ENCRYPTED_OPTION.to_owned(), String::new())));
    WireNetwork {
        name: network.name.clone(),
        id: id.to_string(),
        scope: "swarm".to_owned(),
        driver: OVERLAY.to_owned(),
        ipam: Ipam { driver: "default".to_owned(), config: vec![range], ..Ipam::default() },
        internal: network.internal,
        ingress: network.ingress,
        options,
        // What Go writes for no time.
        created: "0001-01-01T00:00:00Z".to_owned(),
        ..WireNetwork::default()
    }
}

/// The address that the dataplane gives a task's interface: `02:42` and its endpoint's id.
pub fn mac(endpoint: EndpointId) -> String {
    let [a, b, c, d] = endpoint.0.to_be_bytes();
    format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn refusal(rest: &str) -> String {
        let text = format!(r#"{{"Name":"back","Driver":"overlay",{rest}}}"#);
        spec(&decode(text.as_bytes()).unwrap()).expect_err(rest).to_string()
    }

    #[test]
    fn the_docker_clis_body_is_read() {
        let text = r#"{"Driver":"overlay","Scope":"","IPAM":{"Driver":"default","Options":{},"Config":[{"Subnet":
            "10.9.0.0/24","Gateway":"10.9.0.1"}]},"Internal":true,"Attachable":true,"Ingress":false,"ConfigOnly":
            false,"ConfigFrom":null,"Options":{"com.docker.network.driver.mtu":"1400"},"Labels":{"a":"b"},
            "Name":"back"}"#;
        let meant = spec(&decode(text.as_bytes()).unwrap()).unwrap();
        assert_eq!(meant.subnet, Some("10.9.0.0/24".parse().unwrap()));
        assert_eq!(meant.gateway, Some("10.9.0.1".parse().unwrap()));
        assert_eq!(meant.mtu, Some(1400));
        assert!(meant.internal && meant.attachable && !meant.ingress);
    }

    #[test]
    fn refusals_name_the_field() {
        for (rest, message) in [
            (
                r#""IPAM":{"Config":[{"Subnet":"10.9.0.1/24"}]}"#,
                "invalid value for IPAM.Config[0].Subnet: 10.9.0.1/24 has bits beyond its prefix; 10.9.0.0/24 is meant?",
            ),
            (
                r#""IPAM":{"Config":[{"Subnet":"10.9.0.0/33"}]}"#,
                r#"invalid value for IPAM.Config[0].Subnet: "10.9.0.0/33" is no CIDR such as 10.1.0.0/24"#,
            ),
            (
                r#""IPAM":{"Config":[{"Subnet":"10.9.0.0/24","Gateway":"10.8.0.1"}]}"#,
                "invalid value for IPAM.Config[0].Gateway: 10.8.0.1 is outside of 10.9.0.0/24",
            ),
            (
                r#""Options":{"foo":""}"#,
                "Options[foo] is not supported: there are encrypted and com.docker.network.driver.mtu",
            ),
            (
                r#""Ingress":true,"Options":{"encrypted":""}"#,
                "Options[encrypted] is not supported: requests to published ports travel on as they came",
            ),
            (r#""EnableIPv6":true"#, "EnableIPv6 is not supported: networks carry IPv4"),
            (r#""Scope":"local""#, r#"invalid value for Scope: "local": swarm is expected"#),
        ] {
            assert_eq!(refusal(rest), message);
        }
    }
}
