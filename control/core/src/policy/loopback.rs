//! Keeps the ports in [`LOOPBACK_PORTS`] private across updates and rollbacks.
//!
//! Clients derive the label from a Compose file, so leaving a port out of the list is not a request to open it. Only
//! the entry [`UNSET`] is.

use std::collections::BTreeSet;

use crate::label::{LOOPBACK_PORTS, Labels, Parsed, ServiceValues, UNSET};
use crate::object::Service;
use crate::port::{Protocol, PublishedPort};
use crate::refusal::Refusal;
use crate::spec::ServiceSpec;

fn entries(labels: &Labels) -> impl Iterator<Item = &str> {
    labels.get(LOOPBACK_PORTS).into_iter().flat_map(|list| list.split(',')).filter(|entry| !entry.is_empty())
}

fn lists(labels: &ServiceValues, port: PublishedPort) -> bool {
    port.published.is_some_and(|number| labels.is_loopback_only(number.get(), port.protocol == Protocol::Udp))
}

/// Formats `port` as an entry of the label. Returns `None` if the port's number is allocated dynamically.
fn entry(port: PublishedPort) -> Option<String> {
    Some(format!("{}/{}", port.published?, port.protocol))
}

/// Returns whether `spec` restricts the number of `port` to 127.0.0.1.
pub(super) fn is_private(spec: &ServiceSpec, port: PublishedPort) -> bool {
    lists(spec.labels.parsed(), port)
}

/// Returns whether `labels` request to open the ports that they do not list.
pub(crate) fn is_unset(labels: &Labels) -> bool {
    entries(labels).any(|entry| entry == UNSET)
}

/// Removes the entry [`UNSET`], and the label if no other entry remains.
pub(super) fn remove_unset(spec: &mut ServiceSpec) {
    if is_unset(&spec.labels) {
        let list = entries(&spec.labels).filter(|entry| *entry != UNSET).collect::<Vec<_>>().join(",");
        set_list(spec, list);
    }
}

/// Sets the label to `list`, or removes the label if `list` is empty.
fn set_list(spec: &mut ServiceSpec, list: String) {
    spec.labels.edit(|labels| {
        labels.remove(LOOPBACK_PORTS);
        labels.extend((!list.is_empty()).then(|| (LOOPBACK_PORTS.to_owned(), list)));
    });
}

/// Returns the spec of `service` as if it still published the loopback-only ports that it has dropped.
pub(crate) fn with_dropped_ports(service: &Service) -> ServiceSpec {
    let (mut spec, dropped) = (service.spec.clone(), &service.release.dropped_private_ports);
    if !dropped.is_empty() {
        let list = entries(&spec.labels).map(str::to_owned).chain(dropped.iter().copied().filter_map(entry));
        let list = list.collect::<Vec<_>>().join(",");
        set_list(&mut spec, list);
        spec.endpoint.ports.extend(dropped);
    }
    spec
}

/// Returns the loopback-only ports of `old`, including those it has dropped, whose task ports `new` does not publish.
pub(crate) fn dropped_private_ports(old: &Service, new: &ServiceSpec) -> Vec<PublishedPort> {
    let private = old.spec.endpoint.ports.iter().filter(|port| is_private(&old.spec, **port));
    let is_dropped =
        |port: &&PublishedPort| !new.endpoint.ports.iter().any(|it| has_same_target(*it, **port));
    private.chain(&old.release.dropped_private_ports).filter(is_dropped).copied().collect()
}

fn has_same_target(one: PublishedPort, other: PublishedPort) -> bool {
    (one.target, one.protocol) == (other.target, other.protocol)
}

/// Returns whether `current` publishes the number of `port`, or the task's port behind it, only on 127.0.0.1.
fn was_private(current: &ServiceSpec, port: PublishedPort) -> bool {
    let mut of_target =
        current.endpoint.ports.iter().copied().filter(|old| has_same_target(*old, port)).peekable();
    is_private(current, port) || (of_target.peek().is_some() && of_target.all(|old| is_private(current, old)))
}

/// Restricts each port of `wanted` to 127.0.0.1 that `current` restricts, unless `wanted` has the entry [`UNSET`].
///
/// Fails if such a port would get a dynamic number, which the label cannot name. Also fails if `wanted` moves the
/// service to the host network, where its ports are public.
pub(super) fn keep(current: &ServiceSpec, wanted: &mut ServiceSpec) -> Result<(), Refusal> {
    if is_unset(&wanted.labels) || current.labels.parsed().loopback_ports.is_empty() {
        return Ok(());
    }
    let refuse = |change: String| {
        let reason = format!(
            "{change} would open a port that is published only on 127.0.0.1; to open it, set the label to {UNSET:?}"
        );
        Refusal::invalid(format!("label {LOOPBACK_PORTS}"), reason)
    };
    if wanted.task.container.options.host_network {
        return Err(refuse("using the host network".to_owned()));
    }
    // A port that the update stops publishing loses its entry, which the user may never have written.
    let names_port_of = |spec: &ServiceSpec, entry: &str| {
        let labels = Parsed::<ServiceValues>::from([(LOOPBACK_PORTS.to_owned(), entry.to_owned())]);
        spec.endpoint.ports.iter().any(|port| lists(labels.parsed(), *port))
    };
    let is_needed = |entry: &&str| names_port_of(wanted, entry) || !names_port_of(current, entry);
    let mut list: Vec<_> = entries(&wanted.labels).filter(is_needed).map(str::to_owned).collect();
    for port in wanted
        .endpoint
        .ports
        .iter()
        .filter(|port| was_private(current, **port) && !is_private(wanted, **port))
    {
        let unnumbered = || refuse(format!("publishing port {} without a fixed number", port.target));
        list.push(entry(*port).ok_or_else(unnumbered)?);
    }
    // Keep the order of an unchanged list, so that repeating a deployment changes nothing.
    if list.iter().map(String::as_str).collect::<BTreeSet<_>>() == entries(&current.labels).collect() {
        list = entries(&current.labels).map(str::to_owned).collect();
    }
    set_list(wanted, list.join(","));
    Ok(())
}

/// Describes the ports that `updated` restricts although the labels `wanted` do not, and how to open them. Returns
/// `None` if there are none.
pub(super) fn describe_kept(updated: &ServiceSpec, wanted: &Labels) -> Option<String> {
    let requested = Parsed::<ServiceValues>::from(wanted.clone());
    let is_kept = |port: &PublishedPort| is_private(updated, *port) && !lists(requested.parsed(), *port);
    let kept = updated
        .endpoint
        .ports
        .iter()
        .copied()
        .filter(is_kept)
        .filter_map(entry)
        .reduce(|list, port| format!("{list},{port}"))?;
    let (name, value) =
        (&updated.name, [UNSET].into_iter().chain(entries(wanted)).collect::<Vec<_>>().join(","));
    Some(format!(
        "service {name} keeps {kept} on 127.0.0.1; to open it, run \
         `meshctl service update --label-add '{LOOPBACK_PORTS}={value}' {name}`"
    ))
}
