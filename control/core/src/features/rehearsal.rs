//! Keeps the tasks of a rehearsed restore from reaching anything outside the cluster. They have the original's credentials.

use std::path::Path;
use std::sync::Arc;

use mesh_model::data::Backing;
use mesh_model::label::REHEARSAL_EGRESS;
use mesh_model::object::Service;
use mesh_model::spec::{ClusterSpec, Mount, MountSource, TaskSpec};
use mesh_policy::{Label, Policy, Rule, RuleList};

use crate::command::refusal::Refusal;
use crate::features::policy::policy_id;
use crate::store::Store;

/// The capabilities with which a task can leave its network namespace, or change the node's eBPF programs.
const ESCAPING_CAPABILITIES: [&str; 5] = ["ALL", "BPF", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO"];

/// The log drivers that keep a task's output on its node.
const LOCAL_LOG_DRIVERS: [&str; 5] = ["", "journald", "json-file", "local", "none"];

/// The paths at which a node's API can start a container on the host network.
const API_SOCKETS: [&str; 4] = [
    "/run/docker.sock",
    "/run/meshd.sock",
    "/var/run/docker.sock",
    "/var/run/meshd.sock",
];

/// Returns the destinations that tasks may reach, or `None` if the cluster is not a rehearsal.
pub fn destinations(store: &Store) -> Option<&[Rule]> {
    Some(
        &store
            .cluster()
            .filter(|_| store.is_rehearsal())?
            .spec
            .labels
            .parsed()
            .rehearsal_egress,
    )
}

/// Returns `policy`, which is that of `service`, with only the egress that a rehearsal allows too.
pub fn confine(store: &Store, service: &Service, policy: Option<Policy>) -> Option<Policy> {
    let Some(allowed) = destinations(store) else {
        return policy;
    };
    let unrestricted = || Policy {
        id: policy_id(service.id),
        service: service.spec.name.to_string(),
        lists: Vec::new(),
    };
    let mut policy = policy.unwrap_or_else(unrestricted);
    let own = policy
        .lists
        .pop_if(|list| list.label == Label::Egress)
        .filter(|list| !list.audit);
    let rules = own.map_or_else(|| allowed.to_vec(), |own| intersection(&own.rules, allowed));
    policy.lists.push(RuleList {
        label: Label::Egress,
        rules: Arc::new(rules),
        audit: false,
    });
    Some(policy)
}

/// Returns the rules of each list that the other list covers.
fn intersection(one: &[Rule], other: &[Rule]) -> Vec<Rule> {
    let is_in = |rules: &[Rule], rule: &Rule| rules.iter().any(|it| it.covers(rule));
    let mut rules: Vec<_> = one.iter().filter(|rule| is_in(other, rule)).cloned().collect();
    rules.extend(
        other
            .iter()
            .filter(|rule| is_in(one, rule) && !one.contains(rule))
            .cloned(),
    );
    rules
}

/// Explains why a task with `spec` must wait for the end of the rehearsal, if it must.
pub(crate) fn wait_reason(store: &Store, spec: &TaskSpec) -> Option<String> {
    let options = store.is_rehearsal().then_some(&spec.container.options)?;
    let escapes = |name: &&String| ESCAPING_CAPABILITIES.contains(&name.trim_start_matches("CAP_"));
    let mut ways = Vec::from_iter(options.host_network.then(|| "the host network".to_owned()));
    ways.extend(options.privileged.then(|| "its privileges".to_owned()));
    ways.extend(
        options
            .capability_add
            .iter()
            .filter(escapes)
            .map(|name| format!("the capability {name}")),
    );
    ways.extend(
        options
            .mounts
            .iter()
            .filter(|it| leads_outside(it))
            .map(|it| format!("the mount at {}", it.target)),
    );
    let remote_log = options
        .log_driver
        .iter()
        .filter(|it| !LOCAL_LOG_DRIVERS.contains(&it.name.as_str()));
    ways.extend(remote_log.map(|driver| format!("the log driver {}", driver.name)));
    Some(format!(
        "waiting for `meshctl backup confirm`, because the task could reach outside the rehearsal through {}",
        ways.first()?
    ))
}

fn leads_outside(mount: &Mount) -> bool {
    let is_api = |path: &str| {
        let is_socket = Path::new(path).extension().is_some_and(|it| it == "sock");
        is_socket
            || API_SOCKETS
                .iter()
                .any(|socket| Path::new(socket).starts_with(path))
    };
    match &mount.source {
        MountSource::Volume { driver_options, .. } if mount.source.backing() == Some(Backing::Elsewhere) => {
            driver_options.get("type").is_none_or(|kind| kind != "tmpfs")
        }
        source => source
            .place()
            .is_some_and(|place| place.starts_with('/') && is_api(place)),
    }
}

/// Fails if `spec` allows destinations, although the cluster is not a rehearsal. A later one would inherit them.
pub(crate) fn check_settings(store: &Store, spec: &ClusterSpec) -> Result<(), Refusal> {
    if spec.labels.contains_key(REHEARSAL_EGRESS) && !store.is_rehearsal() {
        return Err(Refusal::invalid(
            REHEARSAL_EGRESS,
            "this cluster is not the rehearsal of a restore",
        ));
    }
    Ok(())
}
