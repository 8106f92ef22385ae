//! Parses `--publish` values in short syntax (`[PUBLISHED:]TARGET[/PROTOCOL]`, with optional port ranges) and in long
//! syntax (`published=,target=,protocol=,mode=`).

use std::net::IpAddr;
use std::ops::RangeInclusive;

use mesh_api::engine::service::PortConfig;

use super::ValueError;

/// Maximum number of published ports of a service, which the managers enforce too.
pub const PORTS_MAX: u32 = 2048;
pub const TOO_MANY_PORTS: &str = "a service can publish at most 2048 ports; for more, use the host network";

/// Parses one `--publish` value, expanding port ranges. Fails if the value is malformed, has a host address or uses
/// SCTP.
pub fn publish(text: &str) -> Result<Vec<PortConfig>, ValueError> {
    let invalid = |error: ValueError| error.in_flag("--publish", text);
    if text.contains('=') {
        return parse_long(text).map(|port| vec![port]).map_err(invalid);
    }
    let ShortForm { address, ports } = parse_short(text).map_err(invalid)?;
    if address.is_some() {
        return Err(invalid(ValueError::Rule(
            "a host address is not supported: remove it, and keep the port private with --allow-client SUBNET, or with \
             the label mesh.loopback-ports=PORT/tcp for 127.0.0.1",
        )));
    }
    ports
        .iter()
        .try_for_each(|port| check_protocol(&port.protocol))
        .map_err(invalid)?;
    Ok(ports)
}

/// A parsed `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]` value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShortForm {
    /// The host address to publish the ports on, if one was given.
    pub address: Option<IpAddr>,
    /// The ports, with ranges expanded.
    pub ports: Vec<PortConfig>,
}

fn parse_long(text: &str) -> Result<PortConfig, ValueError> {
    let mut port = PortConfig {
        protocol: "tcp".to_owned(),
        publish_mode: "ingress".to_owned(),
        ..PortConfig::default()
    };
    for (name, value) in super::fields(text)? {
        match name {
            "target" => port.target_port = number(value)?,
            "published" => port.published_port = number(value)?,
            "protocol" => {
                port.protocol = protocol(value)?;
                check_protocol(&port.protocol)?;
            }
            "mode" if matches!(value, "ingress" | "host") => value.clone_into(&mut port.publish_mode),
            "mode" => {
                return Err(ValueError::invalid(
                    "publish mode value",
                    value,
                    "expected ingress or host",
                ));
            }
            other => {
                return Err(ValueError::UnknownField {
                    name: other.to_owned(),
                    expected: "target, published, protocol or mode",
                });
            }
        }
    }
    if port.target_port == 0 {
        return Err(ValueError::Rule("missing mandatory field 'target'"));
    }
    Ok(port)
}

/// Parses the short syntax for a published port, such as `8080:80/tcp`. Compose files use this syntax too. Unlike
/// [`publish`], this function accepts a host address and SCTP.
pub fn parse_short(text: &str) -> Result<ShortForm, ValueError> {
    let (numbers, word) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol(if word.is_empty() { "tcp" } else { word })?;
    let mut parts = numbers.rsplitn(3, ':');
    let (target, published, address) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
    let address = address.filter(|text| !text.is_empty()).map(|text| {
        text.trim_matches(['[', ']'])
            .parse()
            .map_err(|_| ValueError::invalid("IP address", text, "expected an address such as 127.0.0.1"))
    });
    let published = match published {
        None | Some("" | "0") => None,
        Some(published) => Some(range(published)?),
    };
    let pairs = pairs(published, &range(target)?)?;
    let port = |(published_port, target_port)| PortConfig {
        target_port,
        published_port,
        protocol: protocol.clone(),
        publish_mode: "ingress".to_owned(),
        ..PortConfig::default()
    };
    Ok(ShortForm {
        address: address.transpose()?,
        ports: pairs.into_iter().map(port).collect(),
    })
}

/// Expands two port ranges into (published, target) pairs. If `published` is `None`, each published port is 0, which
/// requests a dynamic port.
///
/// Fails if the ranges differ in length, unless the target is a single port.
fn pairs(
    published: Option<RangeInclusive<u32>>,
    target: &RangeInclusive<u32>,
) -> Result<Vec<(u32, u32)>, ValueError> {
    let targets = target.clone();
    match published {
        None => Ok(targets.map(|target| (0, target)).collect()),
        Some(published) if length(target) == 0 => Ok(published.map(|port| (port, *target.start())).collect()),
        Some(published) if length(&published) == length(target) => Ok(published.zip(targets).collect()),
        Some(_) => Err(ValueError::Rule(
            "the published and target port ranges must have the same length",
        )),
    }
}

fn length(range: &RangeInclusive<u32>) -> u32 {
    range.end() - range.start()
}

fn protocol(word: &str) -> Result<String, ValueError> {
    match word.to_ascii_lowercase().as_str() {
        word @ ("tcp" | "udp" | "sctp") => Ok(word.to_owned()),
        _ => Err(ValueError::invalid("protocol", word, "expected tcp or udp")),
    }
}

fn check_protocol(word: &str) -> Result<(), ValueError> {
    if word == "sctp" {
        Err(ValueError::Rule("sctp is not supported: use tcp or udp"))
    } else {
        Ok(())
    }
}

fn range(text: &str) -> Result<RangeInclusive<u32>, ValueError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (number(first)?, number(last)?);
    if first > last {
        return Err(ValueError::invalid(
            "port range",
            text,
            "the start is greater than the end",
        ));
    }
    if last - first >= PORTS_MAX {
        return Err(ValueError::Rule(TOO_MANY_PORTS));
    }
    Ok(first..=last)
}

fn number(text: &str) -> Result<u32, ValueError> {
    match text.parse::<u16>() {
        Ok(port) if port > 0 => Ok(u32::from(port)),
        _ => Err(ValueError::invalid(
            "port",
            text,
            "expected a number from 1 to 65535",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_format(text: &str) -> Result<Vec<String>, String> {
        let format_port = |port: PortConfig| {
            format!(
                "{}:{}/{} {}",
                port.published_port, port.target_port, port.protocol, port.publish_mode
            )
        };
        publish(text)
            .map(|ports| ports.into_iter().map(format_port).collect())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn short_and_long_syntax_of_published_ports_is_parsed() {
        for (text, wanted) in [
            ("8080:80", vec!["8080:80/tcp ingress"]),
            ("80", vec!["0:80/tcp ingress"]),
            ("53:53/udp", vec!["53:53/udp ingress"]),
            ("53/UDP", vec!["0:53/udp ingress"]),
            (":443:443", vec!["443:443/tcp ingress"]),
            ("0:80", vec!["0:80/tcp ingress"]),
            (
                "8000-8001:80-81",
                vec!["8000:80/tcp ingress", "8001:81/tcp ingress"],
            ),
            ("8000-8001:80", vec!["8000:80/tcp ingress", "8001:80/tcp ingress"]),
            ("target=80", vec!["0:80/tcp ingress"]),
            (
                "published=8080,target=80,protocol=udp,mode=host",
                vec!["8080:80/udp host"],
            ),
            (
                "mode=ingress,target=1,published=65535",
                vec!["65535:1/tcp ingress"],
            ),
        ] {
            assert_eq!(
                parse_and_format(text).as_ref().map(Vec::as_slice),
                Ok(wanted
                    .iter()
                    .map(|&word| word.to_owned())
                    .collect::<Vec<_>>()
                    .as_slice()),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_values_of_publish_flag_are_rejected() {
        for (text, reason) in [
            ("", "invalid port"),
            ("x:80", "invalid port \"x\""),
            ("80:", "invalid port"),
            ("70000:80", "invalid port \"70000\""),
            ("80:0", "invalid port \"0\""),
            ("80/icmp", "invalid protocol"),
            ("80/sctp", "sctp is not supported"),
            ("127.0.0.1:80:80", "host address is not supported"),
            ("[::1]:80:80", "host address is not supported"),
            ("host:80:80", "invalid IP address \"host\""),
            ("8000-8002:80-81", "same length"),
            ("90-80", "the start is greater than the end"),
            ("published=80", "missing mandatory field 'target'"),
            ("target=80,mode=magic", "invalid publish mode"),
            ("target=80,colour=red", "unknown field"),
            ("target=80,x", "invalid field"),
        ] {
            let message = parse_and_format(text).expect_err(text);
            assert!(
                message.starts_with("invalid --publish") && message.contains(reason),
                "{message}"
            );
        }
    }
}
