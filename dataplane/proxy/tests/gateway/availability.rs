//! Tests when the gateway's ports refuse connections.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_process::clock::monotonic_now;
use mesh_route::{Fallback, Options, READINESS_PATH};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::support::{
    HOST, Task, World, assert_has, keep_alive, listen, open, protected, read_until, rest, skip, soon,
    statuses, write,
};

/// Starts a gateway with a monitor. A socket keeps only a port that it has requested by number.
async fn start() -> World {
    let ((_, http), (_, https)) = (listen("127.0.0.77:0").await, listen("127.0.0.77:0").await);
    let world = World::at(http, https).await;
    let gateway = Arc::clone(&world.gateway);
    tokio::spawn(async move { gateway.monitor().await });
    world
}

async fn is_refused(address: SocketAddr) -> bool {
    TcpStream::connect(address)
        .await
        .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Waits until the HTTP port and the HTTPS port do or do not refuse connections.
async fn wait_refused(world: &World, expected: [bool; 2]) {
    soon(async {
        while [is_refused(world.http).await, is_refused(world.https).await] != expected {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Makes the gateway stale, and leaves it time to check its tasks.
async fn become_stale() {
    sleep(Duration::from_millis(20)).await;
    skip(6).await;
    sleep(Duration::from_millis(600)).await;
}

#[tokio::test]
async fn only_stale_gateway_without_any_task_refuses_connections() {
    let mut world = start().await;
    let (task, address) = listen("127.0.0.1:0").await;
    world.route("web", HOST, address, Options::default());
    world.edit("web", |web| web.upstream.backends.clear());
    world.route("other", "b.example.test", address, Options::default());
    become_stale().await;
    assert_eq!(
        statuses(&world.get("/", "").await),
        [503],
        "another service still has a task"
    );

    let readiness = keep_alive(&format!("GET {READINESS_PATH}"), "");
    let mut balancer = open(world.http, &readiness).await;
    read_until(&mut balancer, "ready\n").await;
    drop(task);
    wait_refused(&world, [true, true]).await;
    assert_eq!(
        TcpListener::bind(world.https).await.unwrap_err().kind(),
        ErrorKind::AddrInUse
    );
    write(&mut balancer, &readiness).await;
    assert_has(&rest(balancer).await, &["503", "Connection: close", "stale"]);

    world.gateway.confirm();
    wait_refused(&world, [false, false]).await;
    assert_eq!(statuses(&world.get("/", "").await), [503]);
    become_stale().await;
    wait_refused(&world, [true, true]).await;
    let _returned = Task::start(address).await;
    wait_refused(&world, [false, false]).await;
}

#[tokio::test]
async fn hold_or_redirect_keeps_stale_gateway_open() {
    let mut world = start().await;
    let (_, closed) = listen("127.0.0.78:0").await;
    world.route("web", HOST, closed, Options::default());
    become_stale().await;
    for (hold_until, is_refused) in [
        (None, true),
        (Some(u64::MAX), false),
        (Some(monotonic_now()), true),
    ] {
        world.edit("web", |web| web.upstream.hold_until = hold_until);
        wait_refused(&world, [is_refused; 2]).await;
    }
    let redirect = Options {
        redirect: Some(HOST.parse().unwrap()),
        ..Options::default()
    };
    world.route("old", "old.example.test", closed, redirect);
    wait_refused(&world, [false, false]).await;
}

#[tokio::test]
async fn gateway_without_keys_refuses_only_useless_ports() {
    let (mut world, task) = (start().await, Task::start("127.0.0.1:0").await);
    world.route("admin", "admin.example.test", task.address, protected());
    world.table.certificates.clear();
    world.table.settings.awaits_keys = true;
    world.edit("admin", |admin| admin.secrets.clear());
    wait_refused(&world, [true, true]).await;

    world
        .table
        .settings
        .challenges
        .insert("token".into(), "authorization".into());
    world.apply();
    wait_refused(&world, [false, true]).await;
    world.table.settings.challenges.clear();
    world.route("web", HOST, task.address, Options::default());
    assert_eq!(statuses(&world.get("/", "").await), [200]);
    assert!(is_refused(world.https).await);

    let fallback = Fallback {
        https: Some(task.address.port()),
        ..Fallback::default()
    };
    world.edit("web", |web| web.routing.fallback = Some(fallback));
    wait_refused(&world, [false, false]).await;
}
