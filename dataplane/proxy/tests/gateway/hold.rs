//! Requests that wait for a replacement task.

use std::time::Duration;

use mesh_policy::{Label, RuleList};
use mesh_process::clock::monotonic_now;
use mesh_proxy::gateway::protocol::Service;
use mesh_route::{Options, Route};
use mesh_traffic::Counts;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::TcpSocket;

use crate::support::*;

/// Returns a gateway that holds the service `web` for 30 seconds, and the socket of a task that does not listen yet.
async fn holding() -> (World, TcpSocket) {
    let (mut world, socket) = (World::new().await, TcpSocket::new_v4().unwrap());
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    world.route("web", HOST, socket.local_addr().unwrap(), Options::default());
    world.edit("web", |web| {
        web.upstream.hold_until = Some(monotonic_now() + 30_000_000_000);
    });
    (world, socket)
}

/// Waits until `requests` more requests are held, and asserts that none has failed.
async fn wait_until_held(world: &World, requests: u64) {
    let mut total = Counts::default();
    soon(async {
        while total.held < requests {
            tokio::time::sleep(Duration::from_millis(10)).await;
            total.add(&world.counts());
        }
    })
    .await;
    assert_eq!((total.held, total.outcomes(true)), (requests, (0, 0)));
}

#[tokio::test]
async fn post_waits_for_task_and_then_for_listener() {
    let (mut world, socket) = holding().await;
    let post = request("POST /", "Content-Length: 4\r\n") + "body";
    world.edit("web", |web| web.upstream.backends.clear());
    let early = open(world.http, &post).await;
    wait_until_held(&world, 1).await;
    world.edit("web", |web| {
        web.upstream.backends.push(backend([127, 0, 0, 1].into()));
    });
    let late = open(world.http, &post).await;
    wait_until_held(&world, 1).await;
    let task = Task::serve(socket.listen(8).unwrap());
    for client in [early, late] {
        assert_has(&rest(client).await, &["200 OK", "\nbody"]);
    }
    let counts = world.counts();
    assert_eq!(
        (task.take().len(), counts.outcomes(true), counts.retries),
        (2, (2, 0), 0)
    );
}

#[tokio::test]
async fn expired_or_cancelled_hold_fails_with_retry_after() {
    for expires in [true, false] {
        let (mut world, _socket) = holding().await;
        let client = open(world.http, &request("GET /", "")).await;
        wait_until_held(&world, 1).await;
        world.edit("web", |web| {
            web.upstream.backends.retain(|_| expires);
            web.upstream.hold_until = expires.then(|| monotonic_now() + 300_000_000);
        });
        assert_has(&rest(client).await.to_lowercase(), &[" 503 ", "retry-after: 5"]);
        assert_eq!(world.counts().outcomes(true), (1, 1));
    }
}

#[tokio::test]
async fn waiting_request_obeys_rules_added_during_hold() {
    fn add_inner_route(web: &mut Service) {
        let outer = web.routing.routes[0].clone();
        web.routing.routes.push(Route {
            path: "/admin".parse().unwrap(),
            options: protected(),
            ..outer
        });
    }
    type Change = fn(&mut Service);
    let cases: [(Change, _); 5] = [
        (
            |web| {
                web.clients = Some(RuleList {
                    label: Label::Clients,
                    rules: Vec::new().into(),
                    audit: false,
                });
            },
            403,
        ),
        (
            |web| web.routing.routes[0].options.clients = Some(Vec::new()),
            403,
        ),
        (|web| web.routing.routes[0].options = protected(), 503),
        (add_inner_route, 503),
        (|web| web.routing.routes[0].options.compress = true, 200),
    ];
    for (change, status) in cases {
        let (mut world, socket) = holding().await;
        let client = open(world.http, &request("GET /admin", "")).await;
        wait_until_held(&world, 1).await;
        world.edit("web", change);
        let task = Task::serve(socket.listen(8).unwrap());
        assert_eq!(statuses(&rest(client).await), [status]);
        assert_eq!(
            (task.take().len(), world.counts().denied),
            ((status == 200).into(), (status == 403).into())
        );
    }
}

#[tokio::test]
async fn request_timeout_applies_during_hold() {
    let (mut world, _socket) = holding().await;
    world.edit("web", |web| {
        web.upstream.requests.timeout = Some(Duration::from_millis(100));
    });
    assert_eq!(statuses(&world.get("/", "").await), [504]);
}

#[tokio::test]
async fn waiting_requests_are_bounded_and_delay_no_other_service() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let ((mut world, _socket), other) = (holding().await, Task::start("127.0.0.1:0").await);
    world.route(
        "other",
        &format!("{HOST}/other"),
        other.address,
        Options::default(),
    );
    let mut waiting = Vec::new();
    for _ in 0..1024 {
        waiting.push(open(world.http, &request("GET /", "")).await);
    }
    wait_until_held(&world, 1024).await;
    assert_eq!(statuses(&world.get("/", "").await), [503]);
    assert_eq!(statuses(&world.get("/other", "").await), [200]);
    assert_eq!(
        world.counts().outcomes(true),
        (2, 1),
        "the other requests still wait"
    );
}

#[tokio::test]
async fn outdated_task_serves_route_on_its_former_port() {
    let (mut world, old) = World::with_task(Options::default()).await;
    let new = Task::start("127.0.0.2:0").await;
    world.edit("web", |web| {
        web.routing.routes[0].port = new.address.port();
        web.upstream.backends[0].former_ports = [(new.address.port(), old.address.port())].into();
        web.upstream.backends.push(backend(new.address.ip()));
        web.upstream.method = mesh_proxy::forward::Method::RoundRobin;
    });
    for _ in 0..10 {
        assert_eq!(statuses(&world.get("/", "").await), [200]);
    }
    assert_eq!(
        (
            old.take().is_empty(),
            new.take().is_empty(),
            world.counts().retries
        ),
        (false, false, 0)
    );
}
