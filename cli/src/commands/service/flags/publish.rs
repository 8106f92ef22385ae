//! The values of `--publish`, which are ports or routes.

use mesh_api::engine::service::{PortConfig, ServiceSpec};
use mesh_api::label::{HTTP, HTTPS, RouteEntry};

use crate::error::CliError;
use crate::parse::publish;

/// One value of `--publish`, `--publish-add` or `--publish-rm`.
#[derive(Debug, Clone)]
pub enum Published {
    Ports(Vec<PortConfig>),
    /// An entry of the label `key`. For a removal, the port 0 matches any port.
    Route {
        key: &'static str,
        entry: RouteEntry,
    },
}

fn split_scheme(text: &str) -> Option<(&'static str, &str)> {
    [(HTTPS, "/https"), (HTTP, "/http")]
        .into_iter()
        .find_map(|(key, suffix)| Some((key, text.strip_suffix(suffix)?)))
}

impl Published {
    /// Parses a port, or `HOST[/PATH]:PORT/https` or `/http`.
    pub fn parse(text: &str) -> Result<Self, String> {
        if let Some((key, route)) = split_scheme(text) {
            return route
                .parse()
                .map(|entry| Self::Route { key, entry })
                .map_err(|error| error.to_string());
        }
        publish::publish(text).map(Self::Ports).map_err(|error| {
            let is_host = text.contains('.') && text.starts_with(|it: char| it.is_alphabetic() || it == '*');
            format!(
                "{error}{}",
                if is_host {
                    "; a route is HOST[/PATH]:PORT/https"
                } else {
                    ""
                }
            )
        })
    }

    /// Parses a value to remove, in which a route needs no port.
    pub fn parse_removed(text: &str) -> Result<Self, String> {
        let bare = split_scheme(text).and_then(|(key, name)| Some((key, format!("{name}:1").parse().ok()?)));
        bare.map_or_else(
            || Self::parse(text),
            |(key, it)| {
                Ok(Self::Route {
                    key,
                    entry: RouteEntry { port: 0, ..it },
                })
            },
        )
    }

    pub fn ports(&self) -> &[PortConfig] {
        if let Self::Ports(ports) = self { ports } else { &[] }
    }

    /// Adds the route to `spec`, or changes its port.
    pub fn add_route(&self, spec: &mut ServiceSpec) {
        let Self::Route { key, entry } = self else { return };
        remove(
            spec,
            key,
            &RouteEntry {
                port: 0,
                ..entry.clone()
            },
        );
        let list = spec
            .labels
            .get(*key)
            .map_or_else(|| entry.to_string(), |list| format!("{list},{entry}"));
        spec.labels.insert((*key).to_owned(), list);
    }

    /// Removes the route from `spec`. Fails if the value names no route, or only the port of a route, because the
    /// service would then stay public.
    pub fn remove_route(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        let is_missed = |port: &PortConfig| {
            spec.routing()
                .routes
                .iter()
                .any(|it| u32::from(it.port) == port.target_port)
                && spec
                    .endpoint_spec
                    .iter()
                    .flat_map(|it| &it.ports)
                    .all(|it| it.target_port != port.target_port)
        };
        let is_done = match self {
            Self::Ports(ports) => !ports.iter().any(is_missed),
            Self::Route { key, entry } => remove(spec, key, entry),
        };
        is_done.then_some(()).ok_or_else(|| {
            CliError::Failed(format!(
                "--publish-rm matches no route of service {}; use HOST[/PATH]/https or /http, and see `meshctl route ls`",
                spec.name
            ))
        })
    }
}

/// Removes `entry` from the label `key`, and returns whether the label had it.
fn remove(spec: &mut ServiceSpec, key: &str, entry: &RouteEntry) -> bool {
    let Some(list) = spec.labels.remove(key) else {
        return false;
    };
    let matches = |it: RouteEntry| it.name() == entry.name() && [0, it.port].contains(&entry.port);
    let (removed, kept): (Vec<_>, Vec<_>) = list.split(',').partition(|text| text.parse().is_ok_and(matches));
    spec.labels
        .extend((!kept.is_empty()).then(|| (key.to_owned(), kept.join(","))));
    !removed.is_empty()
}
