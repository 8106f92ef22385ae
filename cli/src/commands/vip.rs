//! The `meshctl vip` command, which shows the virtual IPs and published ports in the connected node's dataplane.

use clap::Subcommand;
use mesh_api::map::ServiceMap;
use mesh_api::mesh::{Backend, Vip};
use serde_json::json;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;
use crate::output::list::{ListArgs, Listing, Row};
use crate::output::natural_order::natural_order;
use crate::output::text::ellipsis;

/// Subcommands of `meshctl vip`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List virtual IPs and published ports
    #[command(
        alias = "list",
        after_help = "Examples:\n  meshctl vip ls\n  meshctl --node n2 vip ls --filter service=web"
    )]
    Ls(ListArgs),
    /// Display detailed information on virtual IPs and published ports, with the traffic of each backend
    #[command(after_help = "Examples:\n  meshctl vip inspect web\n  meshctl vip inspect 10.248.1.2")]
    Inspect {
        /// Service names, virtual IPs or published port numbers
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

const FIELDS: &[(&str, &str)] = &[
    ("Address", "ADDRESS"),
    ("Service", "SERVICE"),
    ("Network", "NETWORK"),
    ("VNI", "VNI"),
    ("Count", "BACKENDS"),
    ("Backends", "BACKEND ADDRESSES"),
    ("ProxiedPorts", "PROXIED PORTS"),
    ("State", "STATE"),
    ("IPv6Addresses", "IPV6 ADDRESSES"),
];

/// Runs the selected subcommand.
pub async fn run(verb: Verb, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let vips: Vec<Vip> = client.http().get("/mesh/v1/vips").await?;
    match verb {
        Verb::Ls(args) => list(vips, &args, output),
        Verb::Inspect { names } => {
            // Each node counts only a part of a task's traffic, and only a manager can add up the parts.
            let map: ServiceMap = client.http().get("/mesh/v1/map").await.unwrap_or_else(|error| {
                output.note(&format!("The traffic of the backends is not shown: {error}"));
                ServiceMap::default()
            });
            inspect(&vips, &map, &names, output)
        }
    }
}

fn list(mut vips: Vec<Vip>, args: &ListArgs, output: &mut Output) -> Result<(), CliError> {
    let filters = args.filters();
    filters
        .check(&["service", "network"])
        .map_err(|error| CliError::Usage(error.to_string()))?;
    vips.retain(|vip| {
        filters.any("service", |service| *service == vip.service)
            && filters.any("network", |network| *network == vip.network)
    });
    vips.sort_by(|one, other| {
        natural_order(&one.service, &other.service)
            .then_with(|| natural_order(&one.frontend(), &other.frontend()))
    });
    let rows = vips.iter().map(|vip| row(vip, args.no_trunc)).collect();
    let mut columns = vec!["Service", "Address", "Network"];
    columns.extend(
        vips.iter()
            .any(|vip| !vip.proxied_ports.is_empty())
            .then_some("ProxiedPorts"),
    );
    columns.extend(vips.iter().any(|vip| outage(vip).is_some()).then_some("State"));
    columns.extend(
        vips.iter()
            .any(|vip| !vip.ipv6_addresses.is_empty())
            .then_some("IPv6Addresses"),
    );
    columns.extend(["Count", "Backends"]);
    Listing {
        fields: FIELDS,
        columns: &columns,
        rows,
    }
    .show(args, output)
}

fn row(vip: &Vip, no_trunc: bool) -> Row {
    let backends = vip
        .backends
        .iter()
        .map(backend_address)
        .collect::<Vec<_>>()
        .join(", ");
    let network = match (vip.network.is_empty(), vip.vni) {
        (false, _) => vip.network.clone(),
        (true, 0) => "ingress".to_owned(),
        (true, vni) => format!("vni {vni}"),
    };
    Row::new(
        FIELDS,
        [
            vip.frontend(),
            vip.service.clone(),
            network,
            vip.vni.to_string(),
            vip.backends.len().to_string(),
            if no_trunc {
                backends
            } else {
                ellipsis(&backends, 60)
            },
            vip.proxied_ports
                .iter()
                .map(u16::to_string)
                .collect::<Vec<_>>()
                .join(", "),
            outage(vip).unwrap_or_else(|| "forwarding".to_owned()),
            vip.ipv6_addresses.join(", "),
        ],
    )
}

/// Describes what happens to new connections, unless they are simply forwarded.
fn outage(vip: &Vip) -> Option<String> {
    match vip.hold_seconds {
        0 => vip.backends.is_empty().then(|| "refusing".to_owned()),
        seconds => Some(format!("holding ({seconds}s left)")),
    }
}

fn backend_address(backend: &Backend) -> String {
    match backend.node.as_str() {
        "" => backend.address.clone(),
        node => format!("{}@{node}", backend.address),
    }
}

fn inspect(vips: &[Vip], map: &ServiceMap, names: &[String], output: &mut Output) -> Result<(), CliError> {
    let mut found = Vec::new();
    let mut failed = false;
    for name in names {
        let is_match = |vip: &&Vip| {
            vip.service == *name
                || vip.frontend() == *name
                || (vip.published_port != 0 && vip.published_port.to_string() == *name)
        };
        let before = found.len();
        found.extend(vips.iter().filter(is_match));
        if found.len() == before {
            output.note(
                &CliError::NoSuch {
                    kind: "service, virtual IP or published port in this node's load balancer",
                    name: name.clone(),
                }
                .to_string(),
            );
            failed = true;
        }
    }
    let mut value = serde_json::to_value(&found).map_err(|error| CliError::Output(error.into()))?;
    for (index, vip) in found.iter().enumerate() {
        for (position, backend) in vip.backends.iter().enumerate() {
            if let Some(it) = map.tasks.iter().find(|traffic| traffic.task == backend.task) {
                let traffic =
                    json!({"Requests": it.requests, "NewConnections": it.opened, "OpenConnections": it.open});
                value[index]["Backends"][position]["LastMinute"] = traffic;
            }
        }
        if let Some(skew) = map.skews.iter().find(|skew| skew.service == vip.service) {
            value[index]["Skew"] = json!(skew.message);
        }
    }
    map.warnings
        .iter()
        .for_each(|warning| output.note(&format!("WARNING: {warning}")));
    output.json(&value)?;
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::captured;

    fn vips() -> Vec<Vip> {
        let backend = |id, address: &str, node: &str| Backend {
            id,
            address: address.to_owned(),
            node: node.to_owned(),
            ..Backend::default()
        };
        vec![
            Vip {
                service: "web".to_owned(),
                published_port: 8080,
                protocol: "tcp".to_owned(),
                backends: vec![backend(1, "10.0.0.3", ""), backend(2, "10.0.0.4", "n2")],
                ..Vip::default()
            },
            Vip {
                service: "api".to_owned(),
                network: "back".to_owned(),
                vni: 4097,
                address: "10.0.1.2".to_owned(),
                ..Vip::default()
            },
        ]
    }

    #[test]
    fn vip_table_contains_addresses_and_backends() {
        let text = captured(|output| list(vips(), &ListArgs::default(), output));
        assert_eq!(
            text,
            "SERVICE   ADDRESS      NETWORK   STATE        BACKENDS   BACKEND ADDRESSES\n\
             api       10.0.1.2     back      refusing     0          \n\
             web       *:8080/tcp   ingress   forwarding   2          10.0.0.3, 10.0.0.4@n2\n"
        );
    }

    #[test]
    fn vip_inspect_command_prints_known_vips_and_reports_unknown_names() {
        let text = captured(|output| {
            inspect(
                &vips(),
                &ServiceMap::default(),
                &["8080".to_owned(), "nope".to_owned()],
                output,
            )
        });
        assert!(text.contains("\"PublishedPort\": 8080"), "{text}");
        assert!(
            text.contains("no such service, virtual IP or published port in this node's load balancer: nope"),
            "{text}"
        );
    }
}
