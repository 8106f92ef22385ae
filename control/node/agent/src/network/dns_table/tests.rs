//! Tests of the DNS table that the agent builds from the state that the managers send. The fixtures are in `samples`.

use mesh_dns::table::service_digest;
use mesh_model::id::TaskId;
use mesh_model::object::EndpointId;

use super::*;
use crate::samples::{self, BACK, DB, FRONT, WEB, address, net};

fn front(set: &AssignmentSet) -> Zone {
    dns_table(set, &samples::facts(), 1).zones[&4097].clone()
}

fn is(kind: NameKind, addresses: &[IpAddr]) -> NameTarget {
    NameTarget::new(kind, addresses.to_vec())
}

fn service(set: &mut AssignmentSet, id: u128) -> &mut ServiceView {
    set.services.get_mut(&ServiceId::from_bits(id)).unwrap()
}

/// Returns the sample assignments, modified so that the service `db` is attached to the network `front`. The service
/// has one task in that network, and the task's host name is `hostname`.
fn with_neighbour(hostname: &str) -> AssignmentSet {
    let mut set = samples::set();
    service(&mut set, DB).aliases.insert(net(FRONT), vec![]);
    service(&mut set, DB).vips.insert(net(FRONT), address(1, 251));
    let (id, mut view) = samples::endpoint(1, FRONT, 66, samples::THERE);
    view.service = ServiceId::from_bits(DB);
    view.hostname = Some(hostname.to_owned());
    set.endpoints.insert(id, view);
    set
}

#[test]
fn zone_contains_lowercase_names_of_services_aliases_and_tasks() {
    use NameKind::{Alias, Service, Task};
    let table = dns_table(&samples::set(), &samples::facts(), 7);
    let zone = &table.zones[&4097];
    assert_eq!((table.version, zone.network.as_str()), (7, "front"));
    assert_eq!(zone.names["web"], is(Service, &[address(1, 250)]));
    assert_eq!(zone.names["www"], is(Alias, &[address(1, 250)]));
    assert_eq!(
        zone.names["tasks.web"],
        is(Service, &[address(1, 2), address(1, 3)])
    );
    assert_eq!(
        zone.names["tasks.www"],
        is(Alias, &[address(1, 2), address(1, 3)])
    );
    assert_eq!(zone.names["web.3.t3"], is(Task, &[address(1, 3)]));
    assert_eq!(zone.pointers[&address(1, 250)], "web.front");
    assert_eq!(zone.pointers[&address(1, 3)], "web.3.t3.front");
    assert_eq!(
        zone.ports[&address(1, 250)],
        [ServicePort {
            published: 8080,
            target: 80,
            udp: false
        }]
    );
    assert_eq!(zone.ports[&address(1, 3)], zone.ports[&address(1, 250)]);
    assert_eq!(table.zones[&4098].names["tasks.db"], is(Service, &[]));
    assert_eq!(table.upstreams, samples::node().resolver.servers);
    assert_eq!(table.services, ["db", "web"].map(service_digest).to_vec().into());
}

#[test]
fn task_hostname_is_ignored_if_dns_name_is_already_taken() {
    for taken in ["Web", "www", "db", "tasks.web", "web.3.T3"] {
        let set = with_neighbour(taken);
        let mut without = set.clone();
        samples::change_endpoints(&mut without, |view| view.hostname = None);
        assert_eq!(front(&set).names, front(&without).names, "{taken}");
    }
    assert_eq!(
        front(&with_neighbour("Cache")).names["cache"],
        is(NameKind::Hostname, &[address(1, 66)])
    );
}

#[test]
fn services_can_share_an_alias_but_not_shadow_service_names() {
    let mut set = with_neighbour("x");
    let aliases = ["web", "db", "www", "WWW"].map(str::to_owned).to_vec();
    service(&mut set, DB).aliases.insert(net(FRONT), aliases);
    let names = front(&set).names;
    assert_eq!(names["web"], is(NameKind::Service, &[address(1, 250)]));
    assert_eq!(
        names["www"],
        is(NameKind::Alias, &[address(1, 250), address(1, 251)])
    );
    let all = [address(1, 2), address(1, 3), address(1, 66)];
    assert_eq!(names["tasks.www"], is(NameKind::Alias, &all));
    assert_eq!(names["tasks.web"], is(NameKind::Service, &all[..2]));
}

#[test]
fn standalone_container_cannot_shadow_other_names() {
    let mut set = with_neighbour("host.example.com");
    set.endpoints.get_mut(&EndpointId(102)).unwrap().hostname = Some("cache".to_owned());
    let container = service(&mut set, DB);
    (container.name, container.created) = (format!("run-{}", ServiceId::from_bits(DB)), 0);
    container.aliases.insert(
        net(FRONT),
        ["WWW", "cache", "example.com", "mine"]
            .map(str::to_owned)
            .to_vec(),
    );
    let names = front(&set).names;
    assert_eq!(names["www"], is(NameKind::Alias, &[address(1, 250)]));
    assert_eq!(names["tasks.www"].addresses, [address(1, 2), address(1, 3)]);
    assert_eq!(names["cache"].addresses, [address(1, 2)]);
    assert_eq!(names["mine"], is(NameKind::Hostname, &[address(1, 66)]));
    assert!(!names.contains_key("example.com") && !names.contains_key("host.example.com"));
}

#[test]
fn shared_hostname_resolves_to_healthy_tasks_of_oldest_service() {
    let mut set = with_neighbour("cache");
    for id in [102, 103] {
        set.endpoints.get_mut(&EndpointId(id)).unwrap().hostname = Some("Cache".to_owned());
    }
    assert_eq!(
        front(&set).names["cache"].addresses,
        [address(1, 2), address(1, 3)]
    );
    for id in [102, 103] {
        set.endpoints.get_mut(&EndpointId(id)).unwrap().active = false;
    }
    assert_eq!(
        front(&set).names["cache"],
        is(NameKind::Hostname, &[]),
        "the host name does not pass to the newer service"
    );
    service(&mut set, DB).created = 0;
    assert_eq!(front(&set).names["cache"].addresses, [address(1, 66)]);
}

#[test]
fn dns_includes_unready_tasks_if_service_has_publish_not_ready_label() {
    let mut set = samples::set();
    service(&mut set, WEB).vips.clear();
    let starting = set.endpoints.get_mut(&EndpointId(103)).unwrap();
    (starting.active, starting.hostname) = (false, Some("peer".to_owned()));
    let found =
        |set: &AssignmentSet| ["web", "tasks.web", "peer"].map(|name| front(set).names[name].addresses.len());
    assert_eq!(found(&set), [1, 1, 0]);
    service(&mut set, WEB).publish_not_ready = true;
    assert_eq!(found(&set), [2, 2, 1]);
    set.endpoints.get_mut(&EndpointId(103)).unwrap().leaves = true;
    assert_eq!(found(&set), [1, 1, 0]);
}

#[test]
fn dns_table_omits_tasks_of_node_that_is_down() {
    let mut set = samples::set();
    samples::change_endpoints(&mut set, |endpoint| {
        endpoint.hostname = Some("Cache".to_owned());
        endpoint.node_is_away = endpoint.address == address(1, 3);
    });
    let names = front(&set).names;
    assert_eq!(names["cache"].addresses, [address(1, 2)]);
    assert_eq!(
        (names["tasks.web"].addresses.as_slice(), names.get("web.3.t3")),
        (&[address(1, 2)][..], None)
    );
}

#[test]
fn names_of_tasks_still_resolve_after_their_service_is_removed() {
    let mut set = samples::set();
    set.services.clear();
    let zone = front(&set);
    assert_eq!(zone.names.keys().collect::<Vec<_>>(), ["web.2.t2", "web.3.t3"]);
    assert_eq!(zone.pointers.len(), 2);
}

#[test]
fn every_network_of_a_task_has_a_dns_zone_except_ingress_network() {
    let table = dns_table(&samples::set(), &samples::facts(), 1);
    // The ingress network has no DNS zone. Its subnet is still listed, so that reverse queries for its addresses are
    // not forwarded upstream.
    assert!(!table.zones.contains_key(&4096) && table.subnets.contains(&"10.0.0.0/24".parse().unwrap()));
    let client = &table.clients[&samples::local().dns_client];
    assert_eq!(
        (client.zones.as_slice(), client.internal, client.searches_first),
        (&[4097][..], false, false)
    );
    let mut inner = samples::facts();
    let local = inner.tasks.get_mut(&TaskId::from_bits(2)).unwrap();
    local.endpoints.retain(|endpoint| endpoint.network == net(FRONT));
    local.endpoints[0].network = net(BACK);
    local.dns.options = vec!["ndots:2".to_owned()];
    let client = dns_table(&samples::set(), &inner, 1).clients[&samples::local().dns_client].clone();
    assert_eq!(
        (client.zones.as_slice(), client.internal, client.searches_first),
        (&[4098][..], true, true)
    );
}

#[test]
fn published_service_is_resolved_to_node_address_for_host_processes() {
    let found = |set: &AssignmentSet| {
        let table = dns_table(set, &samples::facts(), 1);
        assert_eq!(table.clients[&NODE].zones, [NODE_ZONE]);
        let zone = &table.zones[&NODE_ZONE];
        assert_eq!((zone.network.as_str(), zone.exclusive), ("ingress", true));
        zone.names.clone().into_iter().collect::<BTreeMap<_, _>>()
    };
    let mut facts = samples::facts();
    facts.node.resolver.search = ["corp", "ingress"].map(str::to_owned).to_vec();
    assert_eq!(
        dns_table(&samples::set(), &facts, 1).search,
        ["corp"],
        "searching `ingress` would cause a query loop"
    );
    let mut set = samples::set();
    let web = BTreeMap::from([(
        "web".to_owned(),
        is(NameKind::Service, &[samples::node().data_path_addr]),
    )]);
    assert_eq!(found(&set), web);
    service(&mut set, WEB).published[0].mode = PublishMode::Host;
    assert_eq!(found(&set), web, "the service has a task on this node");
    set.endpoints = set
        .endpoints
        .into_iter()
        .filter(|(_, view)| view.node != samples::node().id)
        .collect();
    assert_eq!(
        found(&set),
        BTreeMap::new(),
        "without a local task, another service may use the port"
    );
}

#[test]
fn network_named_like_external_domain_does_not_shadow_that_domain() {
    let mut set = samples::set();
    let mut facts = samples::facts();
    facts.node.resolver.search = vec!["eu.corp.".to_owned()];
    facts.tasks.get_mut(&TaskId::from_bits(2)).unwrap().dns.search = vec!["lan".to_owned()];
    for (name, exclusive) in [
        ("Front", true),
        ("App", false),
        ("internal", false),
        ("corp", false),
        ("eu", false),
        ("lan", true),
    ] {
        set.networks.get_mut(&net(FRONT)).unwrap().name = name.to_owned();
        assert_eq!(
            dns_table(&set, &facts, 1).zones[&4097].exclusive,
            exclusive,
            "{name}"
        );
    }
}

#[test]
fn dns_table_contains_networks_that_have_no_local_tasks() {
    let mut set = samples::set();
    let subnet = "10.9.0.0/24".parse().unwrap();
    let names = std::sync::Arc::make_mut(&mut set.names);
    names
        .services
        .insert(ServiceId::from_bits(99), name::digest("Far"));
    let network = mesh_model::assignment::NetworkName {
        name: "Away".to_owned(),
        vni: mesh_model::object::Vni(5000),
        subnet,
    };
    names.networks.insert(NetworkId::from_bits(99), network);
    let table = dns_table(&set, &samples::facts(), 1);
    assert!(table.services.contains(&service_digest("far")) && table.subnets.contains(&subnet));
    assert_eq!(
        table.zones[&5000],
        Zone {
            network: "away".to_owned(),
            exclusive: true,
            ..Zone::default()
        }
    );
}
