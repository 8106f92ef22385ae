//! Parses the labels for balancing by request.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use mesh_route::{AppProtocol, Prefix, Retry};

use crate::value::{Value, ValueError};

const PORTS_MAX: usize = 16;
const PATHS_MAX: usize = 64;

pub(crate) fn protocols(value: Value) -> Result<BTreeMap<u16, AppProtocol>, ValueError> {
    let entries = value.list(|entry| {
        entry.parse_as(
            "port and protocol",
            "PORT/http or PORT/grpc, for a port without TLS",
            |text| {
                let (port, protocol) = match text.trim().split_once('/')? {
                    (port, "http") => (port, AppProtocol::Http),
                    (port, "grpc") => (port, AppProtocol::Grpc),
                    _ => return None,
                };
                Some((port.parse::<NonZeroU16>().ok()?.get(), protocol))
            },
        )
    })?;
    let ports: BTreeMap<_, _> = entries.iter().copied().collect();
    let is_valid = ports.len() == entries.len() && ports.len() <= PORTS_MAX;
    value.parse_as("list", "at most 16 ports, and each port once", |_| {
        is_valid.then_some(ports)
    })
}

pub(crate) fn retry(value: Value) -> Result<Retry, ValueError> {
    let paths = match value.text {
        "true" | "on" => vec![Prefix::default()],
        "false" | "off" => return Ok(Retry::Never),
        _ => value.list(|entry| {
            // An empty entry, such as an undefined Compose variable, would match every path.
            entry.parse_as(
                "path",
                "true, false, or paths such as /search,/shop.Cart/Get",
                |text| Some(text.trim()).filter(|path| !path.is_empty())?.parse().ok(),
            )
        })?,
    };
    value.parse_as("list", "at most 64 paths", |_| {
        (paths.len() <= PATHS_MAX).then_some(Retry::Paths(paths))
    })
}
