//! Runs the gateway with other projects' clients and servers.

use std::env::var;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_route::Options;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::support::*;

/// A process that listens on loopback until it is dropped.
pub struct Server {
    pub address: SocketAddr,
    _resources: (Child, tempfile::TempDir),
}

impl Server {
    /// Runs `command` with a file that holds `config`. In both, `PORT` stands for a free port.
    pub async fn start(command: &str, config: &str) -> Self {
        let (directory, address) = (tempfile::tempdir().unwrap(), listen("127.0.0.1:0").await.1);
        let command = command.replace("PORT", &address.port().to_string());
        let (file, words) = (
            directory.path().join("config.yml"),
            command.split(' ').collect::<Vec<_>>(),
        );
        std::fs::write(&file, config.replace("PORT", &address.port().to_string())).unwrap();
        let child = Command::new(words[0])
            .args(&words[1..])
            .arg(file)
            .env("HOME", directory.path())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        soon(async {
            while TcpStream::connect(address).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        Self {
            address,
            _resources: (child, directory),
        }
    }
}

pub async fn caddy(task: SocketAddr) -> Server {
    let config = format!("{{\nadmin off\n}}\nhttp://:PORT {{\nbind 127.0.0.1\nreverse_proxy {task}\n}}\n");
    Server::start("caddy run --adapter caddyfile --config", &config).await
}

pub async fn traefik(task: SocketAddr) -> Server {
    let cache = var("XDG_CACHE_HOME").unwrap_or_else(|_| var("HOME").unwrap() + "/.cache");
    let options =
        "--global.checknewversion=false --entrypoints.web.address=127.0.0.1:PORT --providers.file.filename";
    let config = format!(
        "http:
          routers:
            web: {{rule: Host(`{HOST}`), service: web}}
            ready: {{rule: Host(`ready`), service: noop@internal}}
          services:
            web: {{loadBalancer: {{servers: [url: 'http://{task}']}}}}"
    );
    let server = Server::start(
        &format!("{cache}/mesh/tools/traefik/bin/traefik {options}"),
        &config,
    )
    .await;
    soon(async {
        while statuses(&send(server.address, "GET / HTTP/1.0\r\nHost: ready\r\n\r\n").await) != [418] {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    server
}

pub async fn haproxy(mode: &str, server: &str) -> Server {
    let config =
        format!("global\nmaxconn 100\nlisten main\nmode {mode}\nbind 127.0.0.1:PORT\nserver main {server}\n");
    Server::start("haproxy -q -f", &config).await
}

#[tokio::test]
#[ignore = "needs HAProxy"]
async fn gateway_reads_proxy_protocol_from_haproxy() {
    let (mut world, _task) = World::with_task(Options::default()).await;
    (
        world.table.settings.trusted_proxies,
        world.table.settings.proxy_protocol,
    ) = (vec!["127.0.0.9/32".parse().unwrap()], true);
    world.apply();
    for version in ["send-proxy", "send-proxy-v2"] {
        let balancer = haproxy("tcp", &format!("{} source 127.0.0.9 {version}", world.https)).await;
        let mut tls = world.tls(balancer.address, HOST).await.unwrap();
        write(&mut tls, &request("GET /", "")).await;
        assert_has(&rest(tls).await, &["x-forwarded-for: 127.0.0.1\n"]);
    }
}

#[tokio::test]
#[ignore = "needs Python's gRPC library"]
async fn gateway_carries_all_kinds_of_grpc_call() {
    const PROGRAM: &str = include_str!("grpc_calls.py");
    let (mut world, server) = (
        World::new().await,
        Server::start("/usr/bin/python3", PROGRAM).await,
    );
    world.route(
        "web",
        HOST,
        server.address,
        Options {
            compress: true,
            ..Options::default()
        },
    );
    let arguments = [
        "-c",
        PROGRAM,
        &world.https.to_string(),
        &world.table.certificates["*.example.test"].chain,
    ];
    assert!(
        soon(
            Command::new("/usr/bin/python3")
                .args(arguments)
                .kill_on_drop(true)
                .status()
        )
        .await
        .unwrap()
        .success()
    );
}
