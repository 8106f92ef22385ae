//! Tests the validation of routes, and that updates and rollbacks do not open them.

use mesh_model::content::{ContentSpec, Data};
use mesh_model::id::SecretKind;
use mesh_model::label::Labels;
use mesh_model::object::Service;
use mesh_model::port::Port;

use super::*;
use crate::status::undelivered_change_warning;
use crate::store::Write;
use crate::testing::VirtualCluster;

/// Parses `KEY=VALUE` entries between spaces. A key lacks `mesh.`, and a leading dot stands for `route.`.
pub(super) fn labels(text: &str) -> Labels {
    let entries = text.split(' ').filter_map(|entry| entry.split_once('='));
    entries
        .map(|(key, value)| (format!("mesh.{key}").replace("..", ".route."), value.to_owned()))
        .collect()
}

fn routed(name: &str, text: &str) -> ServiceSpec {
    ServiceSpec {
        labels: labels(text).into(),
        ..service_spec(name, 1)
    }
}

fn secret(name: &str) -> ContentSpec {
    let text = if name == "plain" {
        "me:hunter2".to_owned()
    } else {
        format!("me:$2y$05${}", "a".repeat(53))
    };
    ContentSpec {
        name: name.parse().unwrap(),
        labels: Labels::new(),
        data: Data::new(text.into_bytes()),
    }
}

#[track_caller]
pub(super) fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, expected: &str) {
    let message = result.expect_err(expected).to_string();
    assert!(
        message.contains(expected) && !message.contains("hunter2"),
        "{expected}: {message}"
    );
}

impl Fixture {
    fn with_passwords() -> Self {
        let mut fixture = Self::new();
        for name in ["one", "two", "plain"] {
            let created =
                create_content::<SecretKind>(&fixture.store, secret(name), AT, &mut fixture.entropy);
            fixture.apply(&created.unwrap().1);
        }
        fixture
    }

    pub(super) fn relabel(&mut self, id: ServiceId, text: &str) -> Result<(), Refusal> {
        self.update(id, |spec| spec.labels = labels(text).into())
    }

    fn undo(&mut self, id: ServiceId) -> Result<(), Refusal> {
        let version = self.store.service(id).unwrap().meta.version;
        rollback_service(&self.store, id, version, AT).map(|transaction| self.apply(&transaction))
    }

    fn configure_gateway(&mut self, text: &str) -> Result<(), Refusal> {
        let spec = Some(ClusterSpec {
            labels: labels(text).into(),
            ..ClusterSpec::default()
        });
        let version = self.store.cluster().unwrap().meta.version;
        let request = UpdateCluster {
            version,
            spec,
            ..UpdateCluster::default()
        };
        update_cluster(&self.store, request, AT).map(|transaction| self.apply(&transaction))
    }

    /// Returns `ROUTE=SECRET` for each route.
    fn passwords(&self, id: ServiceId) -> String {
        let routes = &self.store.service(id).unwrap().spec.routing().routes;
        assert!(routes.iter().all(|it| it.disabled.is_none()), "{routes:?}");
        let shown = routes
            .iter()
            .map(|it| format!("{it}={}", it.options.basic_auth.as_deref().unwrap_or("")));
        shown.collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn invalid_routes_are_refused() {
    let mut fixture = Fixture::with_passwords();
    fixture
        .service(routed("old", "https=b/x:80 .redirect=a fallback=http:80"))
        .unwrap();
    for (text, expected) in [
        ("http=B./x/:81", "b/x is already in use by service old"),
        ("fallback=https:443", "the fallback is already in use"),
        ("https=a", "HOST[/PATH]:PORT"),
        ("http=a:81", "two ports"),
        (&format!("https={}", ["a:80"; 101].join(",")), "at most 100"),
        (".basic-auth=", "name of a secret"),
        (".basic-auth=me:hunter2", "name of a secret"),
        (".basic-auth=nope", "nope"),
        (".basic-auth=plain", "line 1 is not USER:HASH"),
        (".basic-auth@a/admin=one", "no such route"),
        (
            "https=a/x:1,a/x/y:1 .basic-auth@a/x=one",
            "inside the restricted route a/x",
        ),
        (
            "https=*.c:1,a.c:1 .basic-auth@*.c=one",
            "inside the restricted route *.c",
        ),
        (
            "https=a.c:1,*.c/x:1 .basic-auth@*.c/x=one",
            "add the route a.c/x:1",
        ),
        (
            "https=a.c:1,*.c/x:1 .basic-auth@*.c/x=one .basic-auth@a.c=two",
            "add the route a.c/x:1",
        ),
        (
            "https=a.c:1,a.c/x:1,*.c/x:1 .basic-auth@*.c/x=one",
            "inside the restricted route *.c/x",
        ),
        (
            "https=a:1,a/x:1 .basic-auth=two .basic-auth@a=one",
            "inside the restricted route a",
        ),
        (".basicauth=one", "not a known"),
        (".clients@a=10.0.0.1/8", "without host bits"),
        (".strip-prefix=on", "no route with a path"),
        (".forward-auth-headers=User", "no route with forward-auth"),
        (".request-headers=Content-Length:0", "manages the header"),
        (".response-headers=A:b\rc", "printable ASCII"),
        (".redirect=*.b", "without a wildcard"),
        (".redirect=b", "loop"),
        ("https=*.c:80 .redirect=www.c", "loop"),
        ("clients=10.0.0.0/8:443", "own port, 80"),
    ] {
        assert_refused(
            fixture.service(routed("new", &format!("https=a:80 {text}"))),
            expected,
        );
    }
    assert_refused(
        fixture.service(routed("new", ".compress=on")),
        "applies to no route",
    );
    let mut on_host = routed("new", "https=a:80");
    on_host.task.container.options.host_network = true;
    assert_refused(fixture.service(on_host), "host network");
}

#[test]
fn unusable_stored_label_disables_routes() {
    for text in [
        ".clients=?",
        ".clients@a=?",
        ".clients@b=::1",
        ".future=on",
        "https=a:80,?",
    ] {
        assert!(
            routed("web", &format!("https=a:80 {text}")).routing().routes[0]
                .disabled
                .is_some(),
            "{text}"
        );
    }
}

#[test]
fn gateway_ports_conflict_in_every_order() {
    let mut fixture = Fixture::new();
    let proxy = || publishing("proxy", &[port(443, PublishMode::Ingress, Protocol::Tcp)]);
    let (_, racing) = create_service(&fixture.store, routed("web", "http=a:80"), AT, &mut Seeded(9)).unwrap();
    let id = fixture.service(proxy()).unwrap();
    assert!(fixture.store.clone().apply(99, &racing).is_err());
    assert_refused(
        fixture.service(routed("web", "http=a:80")),
        "proxy publishes port 443",
    );
    assert_refused(
        fixture.relabel(id, "fallback=https:443"),
        "proxy publishes port 443",
    );
    fixture
        .update(id, |spec| *spec = routed("proxy", "fallback=https:443"))
        .unwrap();
    fixture.service(routed("web", "http=a:80")).unwrap();
    assert_refused(fixture.undo(id), "needs for service web");
    fixture.configure_gateway("gateway.https-port=8443").unwrap();
    fixture.configure_gateway("").unwrap();
    fixture.undo(id).unwrap();
    assert_refused(
        fixture.configure_gateway("gateway.http-port=443"),
        "published by service proxy",
    );
    assert_refused(
        fixture.configure_gateway("gateway.constraint=node.hostname!=a"),
        "could change its own",
    );
}

#[test]
fn route_cannot_take_readiness_path() {
    let mut fixture = Fixture::new();
    assert_refused(
        fixture.service(routed("web", "http=a/.well-known/mesh/ready/:1")),
        "gateway serves",
    );
    fixture.service(routed("web", "http=a/.well-known:1")).unwrap();
}

#[test]
fn readiness_port_conflicts_in_every_order() {
    let mut fixture = Fixture::new();
    let on = |name, number| publishing(name, &[port(number, PublishMode::Ingress, Protocol::Tcp)]);
    fixture.service(on("first", 81)).unwrap();
    assert_refused(
        fixture.configure_gateway("readiness-port=81"),
        "published by service first",
    );
    assert_refused(
        fixture.configure_gateway("readiness-port=80"),
        "port of the gateway",
    );
    fixture.configure_gateway("readiness-port=82").unwrap();
    assert_refused(fixture.service(on("second", 82)), "the readiness URL");
    fixture.configure_gateway("readiness-port=none").unwrap();
    fixture.service(on("second", 82)).unwrap();
}

#[test]
fn updates_and_rollbacks_keep_authentication() {
    for (first, second, updated, rolled_back) in [
        ("https=a:1", "https=a:1 .basic-auth=one", "a=one", "a=one"),
        ("https=a:1 .basic-auth=one", "https=b:1", "opens", "a=one"),
        ("https=a:1", "https=b:1 .basic-auth@b=one", "b=one", "b=one"),
        (
            "https=a:1",
            "https=b:1,b/x:1 .basic-auth@b/x=one",
            "b= b/x=one",
            "b= b/x=one",
        ),
        ("https=a:1,a/x:1", "https=a:1 .basic-auth@a=one", "a=one", "a=one"),
        (
            "https=a:1,a/x:1",
            "https=a:1,a/x:1 .basic-auth@a=one .basic-auth@a/x=off",
            "a=one a/x=",
            "a=one a/x=",
        ),
        (
            "https=a.c:1,*.c/x:1",
            "https=*.c/x:1 .basic-auth@*.c/x=one",
            "*.c/x=one",
            "*.c/x=one",
        ),
        (
            "https=*.c/x:1",
            "https=*.c/x:1,a.c:1 .basic-auth@a.c=one",
            "*.c/x= a.c=one",
            "*.c/x= a.c=one",
        ),
        (
            "https=a.c:1",
            "https=a.c/y:1,*.c/x:1 .basic-auth@*.c/x=one",
            "a.c/y= *.c/x=one",
            "a.c/y= *.c/x=one",
        ),
        ("https=a:1 .basic-auth=one", "", "", "a=one"),
        ("https=a:1 .basic-auth@a=one", "https=a:1", "opens", "a=one"),
        (
            "https=a:1 .basic-auth=one",
            "https=a:1 .basic-auth=two",
            "a=two",
            "a=two",
        ),
        (
            "https=a:1 .basic-auth=one",
            "https=a:1 .basic-auth=off",
            "opens",
            "a=one",
        ),
        (
            "https=a:1",
            "https=a:1,a/x:1 .basic-auth@a/x=one",
            "a= a/x=one",
            "a= a/x=one",
        ),
        (
            "https=a:1",
            "https=a:1,a/x:1 .basic-auth=one .basic-auth@a=off",
            "a= a/x=one",
            "a= a/x=one",
        ),
        (
            "https=a:1",
            "https=a/x:1 .basic-auth@a/x=one",
            "a/x=one",
            "a/x=one",
        ),
        (
            "https=a:1,a/x:1 .basic-auth=one .basic-auth@a/x=off",
            "https=a:1 .basic-auth=one",
            "a=one",
            "a=one a/x=one",
        ),
        (
            "https=a:1,a/x:1 .basic-auth@a/x=one",
            "https=a:1",
            "opens",
            "a= a/x=one",
        ),
    ] {
        let mut fixture = Fixture::with_passwords();
        let id = fixture.service(routed("web", first)).unwrap();
        let result = fixture.relabel(id, second);
        if let Err(Refusal::Opens {
            version: Some(version),
            ..
        }) = result
        {
            assert_eq!("opens", updated, "{first} -> {second}");
            fixture
                .relabel(id, &format!("{second} confirm-opening={version}"))
                .unwrap();
        } else {
            assert_eq!(
                result.map(|()| fixture.passwords(id)).unwrap(),
                updated,
                "{first} -> {second}"
            );
        }
        fixture.undo(id).unwrap();
        assert_eq!(fixture.passwords(id), rolled_back, "{first} -> {second}");
        assert_eq!(
            fixture.store.service(id).unwrap().spec_version,
            1,
            "no task is replaced"
        );
        fixture.update(id, |_| {}).unwrap();
    }
}

#[test]
fn omitted_or_moved_route_is_not_opened() {
    let mut fixture = Fixture::with_passwords();
    let id = fixture
        .service(routed("web", "https=a:1,a/x:1 .basic-auth@a/x=one"))
        .unwrap();
    assert_refused(
        fixture.relabel(id, "https=a:1"),
        "route a/x would no longer be restricted",
    );
    let tenants = fixture
        .service(routed("tenants", "https=a.c:1,*.c/x:1 .basic-auth@a.c=one"))
        .unwrap();
    assert_refused(
        fixture.relabel(tenants, "https=*.c/x:1"),
        "route a.c would no longer be restricted",
    );
    let old = &fixture.store.service(id).unwrap().spec;
    for (text, count) in [
        ("https=a/x:1", 1),
        ("https=a:1", 1),
        ("https=a:1,a/x:1 .basic-auth=two", 0),
    ] {
        assert_eq!(
            crate::features::access::openings(
                &[old],
                &[&routed("new", text)],
                mesh_model::label::Mode::Allow
            )
            .len(),
            count,
            "{text}"
        );
    }
}

#[test]
fn rollback_restores_target_port_of_kept_routes() {
    let mut fixture = Fixture::with_passwords();
    let id = fixture.service(routed("web", "https=a:1")).unwrap();
    fixture
        .relabel(id, "https=a:2,a/x:2 .basic-auth@a/x=one")
        .unwrap();
    fixture.undo(id).unwrap();
    assert_eq!(
        fixture.store.service(id).unwrap().spec.labels.to_map(),
        labels("https=a:1,a/x:1 .basic-auth@a/x=one")
    );
}

#[test]
fn only_gateway_nodes_receive_passwords() {
    let mut cluster = VirtualCluster::new(3, 1);
    let holders = |cluster: &mut VirtualCluster| {
        cluster.run_for(Duration::from_secs(1));
        cluster.check_assignments();
        (1..=3)
            .filter(|node| !cluster.agent(NodeId::from_bits(*node)).set().secrets.is_empty())
            .count()
    };
    let users = cluster.create_content::<SecretKind>(secret("one")).unwrap();
    assert_eq!(holders(&mut cluster), 0);
    let web = cluster
        .create_service(routed("web", "https=a:80 .basic-auth=one"))
        .unwrap();
    assert_eq!(holders(&mut cluster), 3);
    assert_refused(cluster.remove_content(users), "web");
    let configure =
        |cluster: &mut VirtualCluster, text| cluster.update_cluster(|spec| spec.labels.extend(labels(text)));
    let (edge, constraint) = (NodeId::from_bits(2), "gateway.constraint=node.labels.edge==1");
    assert_refused(configure(&mut cluster, constraint), "no node matches");
    let mark = |cluster: &mut VirtualCluster, value: &str| {
        cluster
            .update_node(edge, |spec| {
                spec.labels.extend([("edge".to_owned(), value.to_owned())]);
            })
            .unwrap();
    };
    mark(&mut cluster, "1");
    configure(&mut cluster, constraint).unwrap();
    mark(&mut cluster, "0");
    assert_eq!(holders(&mut cluster), 0);
    mark(&mut cluster, "1");
    assert_eq!(holders(&mut cluster), 1);
    let set = cluster.agent(edge).set();
    assert!(set.route_secret("one").is_some() && set.without_contents().route_secret("one").is_none());
    cluster.remove_service(web).unwrap();
    assert_eq!(holders(&mut cluster), 0);
}

#[test]
fn gateway_cannot_move_to_occupied_port() {
    let mut cluster = VirtualCluster::new(2, 1);
    cluster.create_service(routed("web", "http=a:80")).unwrap();
    cluster.describe(NodeId::from_bits(2), |it| {
        it.listening = vec![(Port::new(22).unwrap(), Protocol::Tcp)];
    });
    cluster.run_for(Duration::from_secs(10));
    let mut configure = |text| cluster.update_cluster(|spec| spec.labels.extend(labels(text)));
    assert_refused(configure("gateway.http-port=22"), "uses port 22");
    assert_refused(configure("readiness-port=22"), "uses port 22");
    configure("gateway.http-port=22 gateway.constraint=node.role==manager").unwrap();
}

#[test]
fn rollback_keeps_rotated_certificate() {
    for (hosts, expected) in [("a:1,b:1", ["two", "two"]), ("a:1", ["two", "one"])] {
        let mut fixture = Fixture::with_passwords();
        let id = fixture
            .service(routed("web", "https=a:1,b:1 .certificate=one"))
            .unwrap();
        fixture
            .relabel(id, &format!("https={hosts} .certificate=two"))
            .unwrap();
        fixture.undo(id).unwrap();
        let routes = &fixture.store.service(id).unwrap().spec.labels.parsed().routes;
        assert_eq!(routes.certificates.values().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn new_port_and_route_inside_other_service_cause_warnings() {
    let mut fixture = Fixture::with_passwords();
    fixture
        .service(routed("admin", "https=a/x:1 .basic-auth=one"))
        .unwrap();
    let id = fixture.service(routed("web", "https=a:1")).unwrap();
    let before = fixture.store.clone();
    fixture.relabel(id, "https=a:2,a/x/y:1").unwrap();
    let all = crate::features::routes::warnings(&before, &fixture.store, fixture.store.service(id).unwrap())
        .concat();
    assert!(
        all.contains("uses port 2 at once") && all.contains("route a/x of service admin"),
        "{all}"
    );
}

#[test]
fn removed_route_causes_warning_if_its_requests_end_early() {
    for (labels, expected) in [
        ("https=a:1,b:1", Some("route c was the last one to port 2")),
        ("drain=1m", Some("mesh.drain does not apply")),
        ("https=a:1,c:2", None),
        ("drain=30s", None),
    ] {
        let mut fixture = Fixture::with_passwords();
        let id = fixture.service(routed("web", "https=a:1,b:1,c:2")).unwrap();
        let before = fixture.store.clone();
        fixture.relabel(id, labels).unwrap();
        let all =
            crate::features::routes::warnings(&before, &fixture.store, fixture.store.service(id).unwrap());
        let warning = all.iter().find(|it| it.contains(" requests "));
        assert_eq!(
            warning.map(|it| it.contains(expected.unwrap_or("?"))),
            expected.map(|_| true),
            "{all:?}"
        );
    }
}

#[test]
fn new_rule_causes_warning_while_a_node_is_down() {
    for (state, labels, warns) in [
        (NodeState::Down, "https=a:1 .clients=192.0.2.0/24", true),
        (NodeState::Down, "https=a:1 allow=none", true),
        (NodeState::Down, "https=a:1", false),
        (NodeState::Ready, "https=a:1 allow=none", false),
    ] {
        let mut fixture = Fixture::new();
        let id = fixture.service(routed("web", "https=a:1")).unwrap();
        let mut node = Node::clone(fixture.store.nodes().next().unwrap());
        node.status.state = state;
        fixture.apply(&Transaction {
            at: AT,
            writes: vec![Write::update(node.into())],
        });
        let old = Service::clone(fixture.store.service(id).unwrap());
        fixture.relabel(id, labels).unwrap();
        let warning = undelivered_change_warning(&fixture.store, &old, fixture.store.service(id).unwrap());
        assert_eq!(warning.is_some(), warns, "{state:?} {labels}");
    }
}

#[test]
fn exposure_causes_warning_when_it_begins() {
    for (first, added, expected) in [
        ("https=a.b:1", ".basic-auth=one", "route a.b/x lies inside"),
        ("https=*.b:1", ".basic-auth=one", "route a.b/x lies inside"),
        (
            "https=c:1,d:1",
            ".basic-auth@c=one",
            "route d reaches the same paths",
        ),
        ("https=c:1", "fallback=https:2", "admits everyone"),
        (
            "https=c:1",
            ".request-headers=X-Api-Key:hunter2",
            "can read the value",
        ),
    ] {
        let mut fixture = Fixture::with_passwords();
        fixture.service(routed("inner", "https=a.b/x:1")).unwrap();
        let id = fixture.service(routed("web", first)).unwrap();
        let before = fixture.store.clone();
        fixture.relabel(id, &format!("{first} {added}")).unwrap();
        let since = |old| {
            crate::features::routes::warnings(old, &fixture.store, fixture.store.service(id).unwrap())
                .concat()
        };
        assert!(
            since(&before).contains(expected) && !since(&before).contains("hunter2"),
            "{first} {added}"
        );
        assert_eq!(since(&fixture.store), "");
    }
}
