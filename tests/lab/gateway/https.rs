//! Tests that every node serves an HTTPS route, also during an update and a restart.

use std::net::SocketAddr;

use mesh_api::map::ServiceMap;

use crate::support::gateway::{HOST, URL, create_web, curl, under_load};
use crate::support::harness::Lab;
use crate::support::metrics;
use crate::support::nodes::on;
use crate::support::processes::{has_exited, pid};
use crate::support::traffic::get;

#[test]
fn https_route_survives_update_and_restart_on_every_node() {
    let lab = Lab::up("gateway", 3);
    // The delay ensures that each task has requests in flight when it is replaced.
    let authority = create_web(&lab, "--replicas 2 -e WHOAMI_DELAY=400ms");
    let ipv6: SocketAddr = "[2001:db8::12]:443".parse().unwrap();
    lab.client(|| authority.client(ipv6, HOST).send("GET /", ""))
        .unwrap();
    let gateways = || [1, 2, 3].map(|node| pid(&lab, node, "gateway").unwrap());
    let before = gateways();

    let update = || drop(lab.must("service update -q --image mesh/whoami:2 web"));
    let (done, reconnections) = under_load(&lab, &authority, &[1, 2, 3, 1, 2, 3], "POST /", update);
    assert_eq!(reconnections, 0);
    lab.wait("the map to count each request once", || {
        let map: ServiceMap = serde_json::from_value(lab.api(1, "/mesh/v1/map?since=all")).unwrap();
        let counts = map
            .edges
            .into_iter()
            .map(|it| (it.caller.name, it.traffic.requests.map(|it| it.total)));
        counts
            .eq([(format!("{HOST}/"), Some(done as u64 + 1))])
            .then_some(())
    });

    lab.must("service update --allow-client-add 198.51.100.1 --policy audit web");
    for node in 1..=3 {
        curl(&lab, node, URL, &[]).ok();
    }
    assert_eq!(
        lab.must("policy ls --filter action=audit --format {{.Count}}")
            .trim(),
        "3"
    );
    let explained = lab.ctl(&["explain", "192.0.2.200", URL]).stdout;
    assert!(explained.contains("only audited"), "{explained}");
    let scraped = lab.client(|| get(on(2, metrics::PORT), "/metrics")).unwrap();
    assert!(
        scraped.contains(r#"label="mesh.clients",action="audit",enforcer="gateway"} 1"#),
        "{scraped}"
    );

    // n2 restarts without a manager, so only its gateway has the key.
    let restart = || {
        for fault in [["kill", "n1"], ["kill", "n2"], ["start", "n2"]] {
            lab.fault(&fault);
        }
        let connections = || {
            String::from_utf8_lossy(&lab.log(2))
                .matches("connected to the DNS")
                .count()
        };
        lab.wait("n2 to apply its saved state", || {
            (connections() >= 2).then_some(())
        });
        assert!(curl(&lab, 2, URL, &[]).ok().contains("version=2"));
        lab.fault(&["start", "n1"]);
    };
    assert_eq!(
        (
            under_load(&lab, &authority, &[1, 2, 3], "POST /", restart).1,
            gateways()
        ),
        (0, before)
    );
    lab.wait_state(1, "active");
    lab.must("service rm web");
    lab.wait("the gateways to exit", || {
        before.iter().all(has_exited).then_some(())
    });
}
