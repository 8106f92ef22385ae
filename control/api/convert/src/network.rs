//! Converts networks between Docker's API types and the cluster's internal types.

use std::net::IpAddr;

use ipnet::IpNet;
use mesh_api::engine::Map;
use mesh_api::engine::network::{
    ENCRYPTED_OPTION, Ipam, IpamConfig, MTU_OPTION, Network as WireNetwork, NetworkCreate, OVERLAY,
    VNI_OPTION,
};
use mesh_model::assignment::NetworkView;
use mesh_model::id::NetworkId;
use mesh_model::label;
use mesh_model::object::{EndpointId, Network};
use mesh_model::spec::{IpRange, NetworkSpec};

use super::ConvertError;
use super::{labels, service, time_text};

/// Allowed MTUs in bytes: from the IPv4 minimum (RFC 791) to the maximum IPv4 packet size.
const MTU_RANGE: std::ops::RangeInclusive<u16> = 68..=65_535;

/// Validates and converts a request to create a network. Fails if a field is invalid or unsupported.
pub fn spec(wire: &NetworkCreate) -> Result<NetworkSpec, ConvertError> {
    reject_unsupported(wire)?;
    let (subnet, gateway) = range(wire.ipam.as_ref())?;
    let config = wire.ipam.as_ref().and_then(|ipam| ipam.config.first());
    let ip_range = self::subnet(
        "IPAM.Config[0].IPRange",
        config.map_or("", |config| &config.ip_range),
    )?;
    let mut other_options = wire.options.clone();
    other_options.retain(|key, _| ![ENCRYPTED_OPTION, MTU_OPTION].contains(&key.as_str()));
    let mut labels = labels("Labels", &wire.labels)?;
    labels.extend(encrypted(wire)?.map(|value| (label::ENCRYPTED.to_owned(), value.clone())));
    Ok(NetworkSpec {
        name: service::name("Name", &wire.name)?,
        labels,
        subnet,
        gateway,
        internal: wire.internal,
        attachable: wire.attachable,
        ingress: wire.ingress,
        mtu: mtu(&wire.options)?,
        ip_range: ip_range.map(|cidr| IpRange { cidr }),
        other_options,
    })
}

/// Returns the warning for a network driver option that is stored but not used.
pub fn no_effect(option: &str) -> String {
    format!("the network driver option {option:?} has no effect")
}

fn reject_unsupported(wire: &NetworkCreate) -> Result<(), ConvertError> {
    if wire.driver != OVERLAY {
        let reason = format!(
            "{:?}: this node does not use a Docker Engine, so it cannot create single-node networks (as \
             `docker compose up` does); create an overlay network (`-d overlay`) or use `docker stack \
             deploy`",
            wire.driver
        );
        return Err(ConvertError::field("Driver", reason));
    }
    if !matches!(wire.scope.as_str(), "" | "swarm") {
        return Err(ConvertError::field(
            "Scope",
            format!("{:?}: expected swarm", wire.scope),
        ));
    }
    if wire.enable_ipv6 == Some(true) {
        return Err(ConvertError::unsupported("EnableIPv6", "networks are IPv4 only"));
    }
    if wire.enable_ipv4 == Some(false) {
        return Err(ConvertError::unsupported("EnableIPv4", "networks are IPv4 only"));
    }
    if wire.config_only || wire.config_from.is_some() {
        return Err(ConvertError::unsupported("ConfigOnly", "omit the field"));
    }
    if wire.options.contains_key(VNI_OPTION) {
        let reason = "the managers assign the VXLAN network identifier; omit the option";
        return Err(ConvertError::unsupported(
            format!("Options[{VNI_OPTION}]"),
            reason,
        ));
    }
    for (option, value) in &wire.options {
        if let Some(advice) = mesh_api::engine::network::restriction_advice(option, value, wire.internal) {
            return Err(ConvertError::unsupported(format!("Options[{option}]"), advice));
        }
    }
    // Reject likely misspellings of `encrypted`, which would silently create an unencrypted network.
    match wire
        .options
        .keys()
        .find(|key| *key != ENCRYPTED_OPTION && key.to_lowercase().contains("crypt"))
    {
        Some(key) => Err(ConvertError::unsupported(
            format!("Options[{key}]"),
            format!("to encrypt the network, set the option {ENCRYPTED_OPTION}"),
        )),
        None => Ok(()),
    }
}

/// Returns the value of the `encrypted` option, if the option is set. Fails if an ingress network has the option, or if
/// the value does not mean "true".
///
/// Swarm enables encryption for any value, even `false`. Rejecting such values avoids that surprise.
fn encrypted(wire: &NetworkCreate) -> Result<Option<&String>, ConvertError> {
    let field = format!("Options[{ENCRYPTED_OPTION}]");
    match wire.options.get(ENCRYPTED_OPTION) {
        Some(_) if wire.ingress => Err(ConvertError::unsupported(
            field,
            "the ingress network cannot be encrypted",
        )),
        Some(text) if !["", "true", "yes", "on", "1"].contains(&text.to_lowercase().as_str()) => {
            Err(ConvertError::field(
                field,
                format!("{text:?}: expected true; omit the option to disable encryption"),
            ))
        }
        value => Ok(value),
    }
}

fn mtu(options: &Map) -> Result<Option<u16>, ConvertError> {
    let Some(text) = options.get(MTU_OPTION) else {
        return Ok(None);
    };
    match text.parse() {
        Ok(mtu) if MTU_RANGE.contains(&mtu) => Ok(Some(mtu)),
        _ => Err(ConvertError::field(
            format!("Options[{MTU_OPTION}]"),
            format!("{text:?}: expected an MTU from 68 to 65535 bytes"),
        )),
    }
}

fn range(ipam: Option<&Ipam>) -> Result<(Option<IpNet>, Option<IpAddr>), ConvertError> {
    let Some(ipam) = ipam else { return Ok((None, None)) };
    if !matches!(ipam.driver.as_str(), "" | "default") || !ipam.options.is_empty() {
        return Err(ConvertError::unsupported(
            "IPAM.Driver",
            "only the default IPAM driver, without options, is available",
        ));
    }
    let config = match ipam.config.as_slice() {
        [] => return Ok((None, None)),
        [one] => one,
        _ => {
            return Err(ConvertError::unsupported(
                "IPAM.Config",
                "a network can have only one subnet",
            ));
        }
    };
    if !config.auxiliary_addresses.is_empty() {
        return Err(ConvertError::unsupported(
            "IPAM.Config[0].AuxiliaryAddresses",
            "omit the field",
        ));
    }
    let subnet = subnet("IPAM.Config[0].Subnet", &config.subnet)?;
    Ok((subnet, gateway(&config.gateway, subnet)?))
}

/// Parses an IPv4 subnet in CIDR notation and clears its host bits. Returns `None` for an empty string. Fails if the
/// subnet is malformed or is IPv6.
pub fn subnet(field: &str, text: &str) -> Result<Option<IpNet>, ConvertError> {
    if text.is_empty() {
        return Ok(None);
    }
    let net: IpNet = text.parse().map_err(|_| {
        ConvertError::field(
            field,
            format!("{text:?} is not a subnet in CIDR notation, such as 10.1.0.0/24"),
        )
    })?;
    match net {
        IpNet::V4(_) => Ok(Some(net.trunc())),
        IpNet::V6(_) => Err(ConvertError::unsupported(field, "networks are IPv4 only")),
    }
}

fn gateway(text: &str, subnet: Option<IpNet>) -> Result<Option<IpAddr>, ConvertError> {
    const FIELD: &str = "IPAM.Config[0].Gateway";
    if text.is_empty() {
        return Ok(None);
    }
    let address: IpAddr = text
        .parse()
        .map_err(|_| ConvertError::field(FIELD, format!("{text:?} is not an IP address")))?;
    match subnet {
        Some(subnet) if subnet.contains(&address) => Ok(Some(address)),
        Some(subnet) => Err(ConvertError::field(
            FIELD,
            format!("{address} is not in the subnet {subnet}"),
        )),
        None => Err(ConvertError::field(FIELD, "a gateway needs a subnet (--subnet)")),
    }
}

/// Returns the labels of `network` that the API shows, and the value of the internal label [`label::ENCRYPTED`].
pub(crate) fn split_labels(network: &Network) -> (Map, Option<String>) {
    let mut labels = network.spec.labels.to_map();
    let encryption = labels.remove(label::ENCRYPTED);
    (labels, encryption)
}

/// Converts a network to its API representation.
pub fn show(network: &Network) -> WireNetwork {
    let mut options = Map::from([(VNI_OPTION.to_owned(), network.vni.0.to_string())]);
    options.extend(network.spec.other_options.clone());
    options.extend(
        network
            .spec
            .mtu
            .map(|mtu| (MTU_OPTION.to_owned(), mtu.to_string())),
    );
    let (labels, encryption) = split_labels(network);
    options.extend(encryption.map(|value| (ENCRYPTED_OPTION.to_owned(), value)));
    WireNetwork {
        name: network.spec.name.to_string(),
        id: network.id.to_string(),
        created: time_text(network.meta.created_at),
        scope: "swarm".to_owned(),
        driver: OVERLAY.to_owned(),
        enable_ipv4: true,
        ipam: Ipam {
            driver: "default".to_owned(),
            options: Map::new(),
            config: vec![IpamConfig {
                subnet: network.subnet.to_string(),
                ip_range: network
                    .spec
                    .ip_range
                    .map_or_default(|range| range.cidr.to_string()),
                gateway: network.gateway.to_string(),
                ..IpamConfig::default()
            }],
        },
        internal: network.spec.internal,
        attachable: network.spec.attachable,
        ingress: network.spec.ingress,
        options,
        labels,
        ..WireNetwork::default()
    }
}

/// Converts a `NetworkView` to the API representation of a network. Workers use this, because they have no store with
/// the full network object.
pub fn show_view(id: NetworkId, network: &NetworkView) -> WireNetwork {
    let range = IpamConfig {
        subnet: network.subnet.to_string(),
        gateway: network.gateway.to_string(),
        ..IpamConfig::default()
    };
    let mut options = Map::from([(VNI_OPTION.to_owned(), network.vni.0.to_string())]);
    options.extend(
        network
            .encrypted
            .then(|| (ENCRYPTED_OPTION.to_owned(), String::new())),
    );
    WireNetwork {
        name: network.name.clone(),
        id: id.to_string(),
        scope: "swarm".to_owned(),
        driver: OVERLAY.to_owned(),
        enable_ipv4: true,
        ipam: Ipam {
            driver: "default".to_owned(),
            config: vec![range],
            ..Ipam::default()
        },
        internal: network.internal,
        ingress: network.ingress,
        options,
        // The creation time is unknown, so report Go's zero time.
        created: "0001-01-01T00:00:00Z".to_owned(),
        ..WireNetwork::default()
    }
}

/// Returns the MAC address that the dataplane assigns to a task's interface: `02:42` followed by the big-endian
/// endpoint ID.
pub fn mac(endpoint: EndpointId) -> String {
    let [a, b, c, d] = endpoint.0.to_be_bytes();
    format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn error_message(rest: &str) -> String {
        let text = format!(r#"{{"Name":"back","Driver":"overlay",{rest}}}"#);
        spec(&decode(text.as_bytes()).unwrap())
            .expect_err(rest)
            .to_string()
    }

    #[test]
    fn network_create_request_from_docker_cli_is_parsed() {
        let text = r#"{"Driver":"overlay","Scope":"","IPAM":{"Driver":"default","Options":{},"Config":[{"Subnet":
            "10.9.0.0/24","Gateway":"10.9.0.1"}]},"Internal":true,"Attachable":true,"Ingress":false,"ConfigOnly":
            false,"ConfigFrom":null,"Options":{"com.docker.network.driver.mtu":"1400"},"Labels":{"a":"b"},
            "Name":"back"}"#;
        let converted = spec(&decode(text.as_bytes()).unwrap()).unwrap();
        assert_eq!(converted.subnet, Some("10.9.0.0/24".parse().unwrap()));
        assert_eq!(converted.gateway, Some("10.9.0.1".parse().unwrap()));
        assert_eq!(converted.mtu, Some(1400));
        assert!(converted.internal && converted.attachable && !converted.ingress);
    }

    #[test]
    fn error_for_invalid_network_setting_includes_field_name() {
        for (rest, message) in [
            (
                r#""IPAM":{"Config":[{"Subnet":"10.9.0.0/33"}]}"#,
                r#"invalid value for IPAM.Config[0].Subnet: "10.9.0.0/33" is not a subnet in CIDR notation, such as 10.1.0.0/24"#,
            ),
            (
                r#""IPAM":{"Config":[{"Subnet":"10.9.0.0/24","Gateway":"10.8.0.1"}]}"#,
                "invalid value for IPAM.Config[0].Gateway: 10.8.0.1 is not in the subnet 10.9.0.0/24",
            ),
            (
                r#""Options":{"encrypt":""}"#,
                "Options[encrypt] is not supported: to encrypt the network, set the option encrypted",
            ),
            (
                r#""Ingress":true,"Options":{"encrypted":""}"#,
                "Options[encrypted] is not supported: the ingress network cannot be encrypted",
            ),
            (
                r#""EnableIPv6":true"#,
                "EnableIPv6 is not supported: networks are IPv4 only",
            ),
            (
                r#""Scope":"local""#,
                r#"invalid value for Scope: "local": expected swarm"#,
            ),
        ] {
            assert_eq!(error_message(rest), message);
        }
    }
}
