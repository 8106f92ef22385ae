//! Expands the short syntax for published ports: `8080:80`, `53:53/udp`, `8000-8010:80-90`.

use serde_json::{Value, json};

use crate::notation::ValueError;
use crate::notation::publish::{self, ShortForm};

/// Expands a port in Compose's short syntax, such as `8080:80`, into long-syntax mappings.
pub fn parse_short(text: &str) -> Result<Vec<Value>, ValueError> {
    if text.ends_with("/https") || text.ends_with("/http") {
        return Err(ValueError::Rule(
            "a route is a label; write `mesh.https: HOST:PORT` under `labels`",
        ));
    }
    let ShortForm { address, mut ports } = publish::parse_short(text)?;
    // Sort the ports as strings instead of numbers, to get the same order as the Docker CLI.
    ports.sort_by_key(|port| format!("{}/{}", port.target_port, port.protocol));
    let port = |port: &mesh_api::engine::service::PortConfig| {
        let mut written =
            json!({"mode": port.publish_mode, "target": port.target_port, "protocol": port.protocol});
        if port.published_port != 0 {
            written["published"] = port.published_port.into();
        }
        if let Some(address) = address.filter(|address| !address.is_unspecified()) {
            written["host_ip"] = address.to_string().into();
        }
        written
    };
    Ok(ports.iter().map(port).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_ranges_in_short_syntax_are_expanded_in_same_order_as_docker() {
        let expand = |text: &str| {
            let ports = parse_short(text).unwrap();
            let number = |port: &Value, name: &str| port.get(name).and_then(Value::as_u64).unwrap_or(0);
            let pairs = ports
                .iter()
                .map(|port| (number(port, "published"), number(port, "target")));
            (
                pairs.collect::<Vec<_>>(),
                ports.iter().filter_map(|port| port.get("host_ip")).count(),
            )
        };
        assert_eq!(expand("80"), (vec![(0, 80)], 0));
        assert_eq!(expand("8099-8100:99-100"), (vec![(8100, 100), (8099, 99)], 0));
        assert_eq!(expand("8000-8001:80"), (vec![(8000, 80), (8001, 80)], 0));
        assert_eq!(expand("127.0.0.1:8000:80"), (vec![(8000, 80)], 1));
        assert_eq!(expand("0.0.0.0:8000:80"), (vec![(8000, 80)], 0));
        assert!(parse_short("x:80").is_err());
    }
}
