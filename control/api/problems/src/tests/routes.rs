use mesh_traffic::{Edge, Party};

use super::*;
use crate::edges::{Minutes, Outcomes};

fn routed(name: &str, labels: &[(&str, &str)]) -> ServiceSpec {
    let mut spec = service_spec(name, 1);
    spec.labels
        .extend([("mesh.http".to_owned(), format!("{name}.test:80"))]);
    spec.labels.extend(
        labels
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
    );
    spec
}

fn failing_requests(service: &str) -> EdgeOutcomes {
    let failed = Outcomes {
        server_errors: 9,
        ..Outcomes::default()
    };
    EdgeOutcomes {
        edge: Edge {
            caller: Party::route(&format!("{service}.test")),
            target: Party::Service(service.to_owned()),
            port: 80,
            udp: false,
        },
        is_http: true,
        minute: failed,
        half: failed,
        recent: failed,
        hour: Minutes::default(),
    }
}

#[test]
fn removed_authentication_service_is_one_problem() {
    let mut cluster = VirtualCluster::new(3, 1);
    let auth = start(&mut cluster, routed("auth", &[]));
    for name in ["a", "b"] {
        start(
            &mut cluster,
            routed(name, &[("mesh.route.forward-auth", "http://auth:80/check")]),
        );
    }
    assert_eq!(listed(&cluster), [""; 0]);

    cluster.remove_service(auth).unwrap();
    let mut facts = facts(&cluster);
    let unserved = |route| {
        Problem::new(ProblemKind::Gateway, Severity::Critical, "", "").of(SubjectKind::Route.named(route))
    };
    for number in 1..=3 {
        report(&mut facts, number).problems = vec![unserved("a.test"), unserved("b.test")];
    }
    report(&mut facts, 1).edges.push(failing_requests("a"));
    let cause = "critical service auth route > route a.test > route b.test > service a";
    assert_eq!(outline(&list(&facts)), [cause]);

    report(&mut facts, 2).problems.push(unserved("other.test"));
    assert_eq!(outline(&list(&facts)), ["critical node n2 gateway", cause]);
}

#[test]
fn authentication_service_scaled_to_zero_is_critical() {
    let mut cluster = VirtualCluster::new(1, 1);
    let auth = start(&mut cluster, routed("auth", &[]));
    start(
        &mut cluster,
        routed("a", &[("mesh.route.forward-auth", "http://auth:80/check")]),
    );
    cluster.scale_service(auth, 0).unwrap();
    cluster.run_for(seconds(30));
    assert_eq!(
        listed(&cluster),
        ["critical service auth route > route a.test > route auth.test"]
    );
}
