//! Tests the requests of load balancers, which know a node only by its address.

use mesh_proxy::gateway::protocol::Unready;
use mesh_route::{Fallback, Options, READINESS_NOTICE};

use crate::support::{HOST, World, assert_has, protected, send, skip, statuses};

const PATH: &str = "/.well-known/mesh/ready";

#[tokio::test]
async fn readiness_needs_no_host_and_only_success_delays_a_stop() {
    let (mut world, task) = World::with_task(protected()).await;
    assert!(world.apply().notice.is_zero());
    for method in ["GET", "HEAD", "OPTIONS"] {
        assert_eq!(
            statuses(&send(world.http, &format!("{method} {PATH} HTTP/1.0\r\n\r\n")).await),
            [200]
        );
    }
    world.table.settings.unready = Some(Unready::Drained);
    assert!(!world.apply().notice.is_zero());
    skip(READINESS_NOTICE.as_secs()).await;
    assert_has(&world.get(PATH, "").await, &["503", "the node is drained"]);
    assert!(world.apply().notice.is_zero() && task.take().is_empty());
}

#[tokio::test]
async fn tls_client_without_server_name_is_served() {
    let (mut world, task) = World::with_task(Options::default()).await;
    let address = world.https;
    let status = async |host: &str, path: &str| {
        let mut curl = tokio::process::Command::new("curl");
        curl.args([
            "-sk",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-H",
        ]);
        curl.args([format!("Host: {host}"), format!("https://{address}{path}")]);
        String::from_utf8(curl.output().await.unwrap().stdout).unwrap()
    };
    assert_eq!(status(HOST, "/").await, "200");
    assert_eq!(status("127.0.0.1", PATH).await, "200");
    assert_eq!(status("127.0.0.1", "/").await, "404");
    let fallback = Fallback {
        http: Some(task.address.port()),
        ..Fallback::default()
    };
    world.edit("web", |web| web.routing.fallback = Some(fallback));
    assert_eq!(status("127.0.0.1", "/").await, "200");
}
