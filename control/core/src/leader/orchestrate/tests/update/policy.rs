//! Tests that updates, deployments and rollbacks change a network policy only on request.

use std::collections::BTreeSet;

use mesh_model::label::{
    ALLOW, CLIENTS, CONFIRM_OPENING, LOOPBACK_PORTS, Labels, POLICY_LABELS, Parsed, STACK, ServiceValues,
};
use mesh_model::object::Member;
use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};
use proptest::prelude::*;

use super::*;
use crate::command::Refusal;
use crate::command::stack::Options;
use crate::testing::cases;

/// The values that a request can give each of the [`POLICY_LABELS`].
const VALUES: [[&str; 2]; 4] = [
    ["/app:80", "none"],
    ["192.0.2.1", "none"],
    ["example.com", "none"],
    ["audit", "enforce"],
];

fn with_automatic_rollback() -> (VirtualCluster, ServiceId) {
    updating(
        2,
        2,
        UpdateConfig {
            failure_action: FailureAction::Rollback,
            ..UpdateConfig::default()
        },
    )
}

#[test]
fn automatic_rollback_keeps_policy_and_warns() {
    let (mut cluster, service) = with_automatic_rollback();
    let labels = [(STACK, "shop"), (ALLOW, "*")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    cluster
        .update_service(service, |spec| {
            (spec.labels, spec.task.container.image) = (labels.into(), BAD.into());
        })
        .unwrap();
    until_state(&mut cluster, service, UpdateState::RollbackCompleted);
    assert_eq!(images(&cluster, service), all(GOOD, 2));
    assert_eq!(
        object(&cluster, service)
            .spec
            .labels
            .parsed()
            .allow
            .as_ref()
            .unwrap()[0]
            .to_string(),
        "/shop_*"
    );
    assert!(
        update(&cluster, service)
            .message
            .contains("network policy or route options were kept")
    );
}

#[test]
fn default_policy_covers_old_tasks_of_service_that_moves_to_host_network() {
    let (cluster, id) = with_automatic_rollback();
    let mut service = Service::clone(object(&cluster, id));
    service.spec.task.container.options.host_network = true;
    let (deny, labels) = (mesh_model::label::Mode::Deny, &mesh_policy::Label::ALL);
    assert!(crate::features::policy::of_service(&service, deny, labels).is_none());
    assert!(crate::features::policy::of_endpoints(&service, deny, labels).is_some());
}

/// The published ports that a request can have, each as its number and the task's port. The number 0 is dynamic.
const PORTS: [&[(u16, u16)]; 7] = [
    &[(8080, 80)],
    &[(9090, 80)],
    &[(8080, 80), (9090, 81)],
    &[(8080, 81), (9090, 80)],
    &[(8080, 80), (9090, 80)],
    &[(0, 80)],
    &[],
];

/// The values that a request can give [`LOOPBACK_PORTS`].
const PRIVATE: [&str; 3] = ["8080/tcp", "9090/tcp", "8080/tcp,9090/tcp"];

/// Replaces the image, the ports and all labels of a service, and returns whether the request was accepted. meshctl
/// deploys a stack, and Docker's CLI updates the service.
fn replace(
    cluster: &mut VirtualCluster,
    id: ServiceId,
    (image, ports, labels): (&str, &[(u16, u16)], Labels),
    is_deployment: bool,
    confirms_opening: bool,
) -> bool {
    let old = object(cluster, id);
    let (version, mut spec) = (old.meta.version, old.spec.clone());
    (spec.labels, spec.task.container.image) = (labels.into(), image.into());
    let port = |(published, target): &(u16, u16)| PublishedPort {
        published: Port::new(*published),
        target: Port::new(*target).unwrap(),
        protocol: Protocol::Tcp,
        mode: PublishMode::Ingress,
    };
    spec.endpoint.ports = ports.iter().map(port).collect();
    spec.labels.insert(STACK.to_owned(), "shop".to_owned());
    let result = if is_deployment {
        let options = Options {
            confirms_opening,
            ..super::releases::options()
        };
        let members = vec![Member {
            spec,
            keeps_scale: false,
        }];
        cluster
            .change_stack(&options, |it| it.deploy(members, String::new()))
            .map(drop)
            .map_err(|it| *it.refusal)
    } else {
        spec.labels
            .extend(confirms_opening.then(|| (CONFIRM_OPENING.to_owned(), version.to_string())));
        cluster.update_service(id, |old| *old = spec)
    };
    match &result {
        Err(Refusal::Opens { .. }) => assert!(!confirms_opening),
        Err(other) => assert!(other.to_string().contains(LOOPBACK_PORTS), "{other}"),
        Ok(()) => {}
    }
    result.is_ok()
}

/// Returns the port numbers, of the nodes and of the tasks, that are reachable only at 127.0.0.1, and the public ones.
fn exposure(service: &Service) -> [BTreeSet<u16>; 2] {
    let [private, public] = [true, false].map(|is_private| {
        let labels = service.spec.labels.parsed();
        let ports = service.endpoint.ports.iter();
        let ports = ports.filter(|port| labels.is_loopback_only(port.published.get(), false) == is_private);
        ports
            .flat_map(|port| [port.published.get(), port.target.get()])
            .collect::<BTreeSet<_>>()
    });
    [&private - &public, public]
}

#[test]
fn rollback_restores_port_only_with_its_restriction() {
    let (mut cluster, id) = with_automatic_rollback();
    let labels = [(CLIENTS.to_owned(), "none".to_owned())].into();
    assert!(replace(&mut cluster, id, (GOOD, PORTS[0], labels), false, true));
    cluster.run_for(secs(30));
    assert!(replace(&mut cluster, id, (GOOD, &[], Labels::new()), false, true));
    cluster.rollback_service(id).unwrap();
    assert_eq!(object(&cluster, id).spec.labels[CLIENTS], "none");
}

proptest! {
    #![proptest_config(cases(100))]

    #[test]
    fn policy_changes_only_on_explicit_request(
        steps in prop::collection::vec(
            (0..5_u8, 0..3_usize, prop::array::uniform5(0..4_usize), 0..PORTS.len(), 0..8_u64, any::<bool>()),
            1..15,
        ),
    ) {
        let (mut cluster, service) = with_automatic_rollback();
        super::releases::adopt(&mut cluster);
        let mut requested = Parsed::<ServiceValues>::default();
        let enforces = |it: &Parsed<ServiceValues>, key| it.contains_key(key) && !it.parsed().audit;
        let mut private = BTreeSet::new();
        for (action, image, choices, ports, pause, confirms) in steps {
            match action {
                // A rollback is refused if there is nothing to undo.
                0 => drop(cluster.rollback_service(service)),
                1 => drop(super::releases::roll_back(&mut cluster)),
                _ => {
                    // A choice beyond the values omits the label.
                    let chosen = |at: usize| VALUES[at].get(choices[at]).copied().map(str::to_owned);
                    let rules: Labels =
                        (0..4_usize).filter_map(|at| Some((POLICY_LABELS[at].to_owned(), chosen(at)?))).collect();
                    let (mut labels, loopback) = (rules.clone(), PRIVATE.get(choices[4]));
                    labels.extend(loopback.map(|list| (LOOPBACK_PORTS.to_owned(), (*list).to_owned())));
                    let request = ([GOOD, NEXT, BAD][image], PORTS[ports], labels);
                    if replace(&mut cluster, service, request, action > 2, confirms) {
                        let old = std::mem::replace(&mut requested, rules.into());
                        let is_kept = |key| !enforces(&old, key) || enforces(&requested, key);
                        prop_assert!(confirms || POLICY_LABELS[..3].iter().copied().all(is_kept));
                        // A public port beside a private one is an explicit request.
                        let adds_port = PORTS[ports] == [(8080, 80), (9090, 80)] && loopback.is_some();
                        private.retain(|port| !(confirms || (adds_port && *port == 80)));
                    }
                }
            }
            // The second check follows any automatic rollback.
            for pause in [0, pause] {
                cluster.run_for(secs(pause));
                let current = object(&cluster, service);
                // A rollback has restored a port together with its restriction.
                if enforces(&current.spec.labels, CLIENTS) && !enforces(&requested, CLIENTS) {
                    let mut labels = current.spec.labels.to_map();
                    labels.retain(|key, _| POLICY_LABELS.contains(&key.as_str()));
                    let is_kept = |key| !enforces(&requested, key) || labels.get(key) == requested.get(key);
                    prop_assert!(!current.endpoint.ports.is_empty() && POLICY_LABELS[..3].iter().copied().all(is_kept));
                    requested = labels.into();
                }
                let rules = ServiceValues { loopback_ports: Vec::new(), ..current.spec.labels.parsed().clone() };
                prop_assert_eq!(&rules, requested.parsed());
                let [still_private, public] = exposure(current);
                prop_assert!(private.is_disjoint(&public), "{private:?} became public: {:?}", current.endpoint);
                private = still_private;
            }
        }
    }
}
