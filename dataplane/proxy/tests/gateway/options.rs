//! The options of routes and of the gateway.

use std::io::Write as _;

use hyper::Request;
use mesh_route::{BackendProtocol, Fallback, ForwardAuth, Options, Scheme};

use crate::support::*;

#[tokio::test]
async fn http_redirects_except_for_challenges() {
    let (mut world, _task) = World::with_task(protected()).await;
    (world.table.settings.http_port, world.table.settings.https_port) = (8080, 8443);
    world
        .table
        .settings
        .challenges
        .insert("token".into(), "token.key".into());
    world.edit("web", |web| web.routing.routes[0].scheme = Scheme::Https);
    assert_has(
        &world.get("/a?b", "").await,
        &[" 308 ", "Location: https://a.example.test/a?b\r\n"],
    );
    assert_has(
        &send(world.http, "GET / HTTP/1.0\r\nHost: A.example.test.:8080\r\n\r\n").await,
        &["https://a.example.test:8443/\r"],
    );
    assert_has(
        &world.get("/.well-known/acme-challenge/token", "").await,
        &["200 OK", "token.key"],
    );
    world.edit("web", |web| {
        web.routing.routes[0].options.redirect = "b.example.test".parse().ok();
    });
    let mut tls = world.tls(world.https, HOST).await.unwrap();
    write(&mut tls, &request("GET /a?b", "")).await;
    assert_has(&rest(tls).await, &["Location: https://b.example.test/a?b\r\n"]);
}

#[tokio::test]
async fn basic_auth_needs_password_and_secret() {
    let (mut world, _task) = World::with_task(protected()).await;
    let (wrong, unknown) = (ANN.replace("NlY3", "NlY4"), ANN.replace("YW5u", "Ym9i"));
    for (headers, status) in [
        ("", 401),
        (ANN, 200),
        (&wrong, 401),
        (&unknown, 401),
        (ANN, 200),
        (&ANN.repeat(2), 401),
    ] {
        assert_eq!(statuses(&world.get("/", headers).await), [status], "{headers}");
    }
    assert_eq!(
        world.edit("web", |web| web.secrets.clear()).routes[HOST],
        "secret users is not available"
    );
    assert_eq!(statuses(&world.get("/", ANN).await), [503]);
}

#[tokio::test]
async fn forward_auth_fails_closed() {
    let (listener, address) = listen("127.0.0.1:0").await;
    let auth = ForwardAuth {
        service: "auth".into(),
        port: address.port(),
        path: "/check".into(),
        headers: vec!["Remote-User".into()],
    };
    let (mut world, task) = World::with_task(Options {
        forward_auth: Some(auth),
        ..Options::default()
    })
    .await;
    assert_eq!(
        (world.apply().routes.len(), statuses(&world.get("/", "").await)),
        (1, vec![503])
    );
    assert!(
        world
            .route("auth", "auth.example.test", address, Options::default())
            .routes
            .is_empty()
    );
    for (verdict, outcome) in [
        ("302 Found\r\nLocation: /login", "Location: /login"),
        ("200 OK\r\nRemote-User: ann", "remote-user: ann\n"),
    ] {
        let verdict = format!("HTTP/1.0 {verdict}\r\nContent-Length: 0\r\n\r\n");
        let (response, (_, check)) =
            tokio::join!(world.post("/x/../a?b", "order"), answer(&listener, &verdict));
        assert_has(
            &check,
            &[
                "GET /check ",
                "X-Forwarded-Method: POST",
                "X-Forwarded-Uri: /a?b\r",
            ],
        );
        assert_has(&response, &[outcome]);
    }
    drop(listener);
    assert_eq!(
        (statuses(&world.get("/", "").await), task.take().len()),
        (vec![503], 1)
    );
}

#[tokio::test]
async fn client_lists_believe_only_trusted_proxies() {
    let clients = Some(
        ["203.0.113.0/24", "2001:db8::/32"]
            .map(|it| it.parse().unwrap())
            .into(),
    );
    let (mut world, _task) = World::with_task(Options {
        clients,
        ..Options::default()
    })
    .await;
    let from = async |world: &World, hops| {
        statuses(&world.get("/", &format!("X-Forwarded-For: {hops}\r\n")).await)[0]
    };
    assert_eq!(from(&world, "203.0.113.1").await, 403);
    world.table.settings.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    world.apply();
    for (hops, status) in [
        ("2001:db8::1, 127.0.0.9", 200),
        ("203.0.113.1, 192.0.2.1", 403),
        ("203.0.113.1, x", 403),
    ] {
        assert_eq!(from(&world, hops).await, status, "{hops}");
    }
    world.table.settings.nodes = vec![world.http.ip()];
    world.apply();
    assert_eq!(
        from(&world, "203.0.113.1").await,
        403,
        "any task can send from a node's address"
    );
    world.table.settings.trusted_proxies = vec![world.http.ip().into()];
    world.table.settings.proxy_protocol = true;
    let rules = mesh_policy::parse(mesh_policy::Label::Clients, "203.0.113.1", "")
        .unwrap()
        .into();
    world.edit("web", |web| {
        web.clients = Some(mesh_policy::RuleList {
            label: mesh_policy::Label::Clients,
            rules,
            audit: false,
        });
    });
    for (client, status) in [("203.0.113.1", 200), ("203.0.113.2", 403)] {
        let text = format!(
            "PROXY TCP4 {client} 192.0.2.1 1 2\r\n{}",
            request("GET /", "X-Forwarded-For: 203.0.113.1\r\n")
        );
        assert_eq!(statuses(&send(world.http, &text).await), [status]);
    }
    assert_eq!(world.get("/", "").await, "");
}

#[tokio::test]
async fn headers_and_body_limit_apply() {
    let changes = |all: [(&str, &str); 2]| all.map(|(name, value)| (name.into(), value.into())).into();
    let (request_headers, response_headers) = (
        changes([("X-A", "1"), ("X-B", "")]),
        changes([("X-C", "3"), ("ETag", "")]),
    );
    let (world, task) = World::with_task(Options {
        request_headers,
        response_headers,
        body_limit: Some(4),
        ..Options::default()
    })
    .await;
    let response = world.get("/", "X_A: evil\r\nX-B: evil\r\n").await;
    assert_has(&response, &["x-a: 1\n", "X-C: 3\r\n"]);
    assert!(
        !response.contains("evil") && !response.to_lowercase().contains("etag"),
        "{response}"
    );
    assert_eq!(statuses(&world.post("/", "four").await), [200]);
    assert_has(
        &world.post("/", &"x".repeat(16 << 20)).await,
        &[" 413 ", "X-C: 3\r\n"],
    );
    let chunked = request("POST /", "Transfer-Encoding: chunked\r\n") + "5\r\nfive!\r\n0\r\n\r\n";
    assert_eq!(
        (statuses(&send(world.http, &chunked).await), task.take().len()),
        (vec![413], 2)
    );
}

#[tokio::test]
async fn compression_does_not_delay_streams() {
    let (world, _task) = World::with_task(Options {
        compress: true,
        ..Options::default()
    })
    .await;
    let request = Request::post("https://a.example.test/echo")
        .header("accept-encoding", "gzip")
        .body(())
        .unwrap();
    let (response, mut body) = world.http2().await.send_request(request, false).unwrap();
    let (mut response, mut decoder) = (response.await.unwrap(), flate2::write::GzDecoder::new(Vec::new()));
    assert_eq!(
        ["etag", "vary"].map(|name| response.headers()[name].clone()),
        ["\"1-mesh-gzip\"", "accept-encoding"]
    );
    body.send_data("first".into(), false).unwrap();
    while decoder.get_ref() != b"first" {
        decoder
            .write_all(&soon(response.body_mut().data()).await.unwrap().unwrap())
            .unwrap();
        decoder.flush().unwrap();
    }
}

#[tokio::test]
async fn compression_keeps_status_if_client_refuses_every_encoding() {
    let (world, _task) = World::with_task(Options {
        compress: true,
        ..Options::default()
    })
    .await;
    let response = world.get("/echo", "Accept-Encoding: br, identity;q=0\r\n").await;
    assert_has(&response, &["200 OK", "text/plain"]);
}

#[tokio::test]
async fn https_task_gets_server_name() {
    let (mut world, (inner, _task)) = (World::new().await, World::with_task(Options::default()).await);
    world.route(
        "web",
        HOST,
        inner.https,
        Options {
            backend: BackendProtocol::Https,
            ..Options::default()
        },
    );
    assert_has(
        &world.get("/", "").await,
        &["200 OK", "x-forwarded-proto: https\n"],
    );
}

#[tokio::test]
async fn fallback_serves_unknown_hosts_with_own_certificate() {
    let (mut world, (mut old, task)) = (World::new().await, World::with_task(Options::default()).await);
    assert_eq!(statuses(&world.get("/", "").await), [404]);
    (
        old.table.settings.trusted_proxies,
        old.table.settings.proxy_protocol,
    ) = (vec!["127.0.0.1/32".parse().unwrap()], true);
    old.apply();
    world.route("old", "b.example.test", task.address, Options::default());
    let fallback = Fallback {
        http: Some(task.address.port()),
        https: Some(old.https.port()),
        proxy_protocol: true,
    };
    world.edit("old", |old| old.routing.fallback = Some(fallback));
    assert_eq!(statuses(&world.get("/", "").await), [200]);
    for (owner, host, status) in [(&old, HOST, 200), (&world, "b.example.test", 421)] {
        let mut tls = owner.tls(world.https, host).await.unwrap();
        write(&mut tls, &request("GET /", "")).await;
        assert_eq!(statuses(&rest(tls).await), [status]);
    }
}

#[tokio::test]
async fn missing_certificate_is_reported() {
    let (mut world, _task) = World::with_task(Options::default()).await;
    assert!(world.apply().certificates.is_empty());
    world.table.certificates.clear();
    assert!(world.apply().certificates.contains_key(HOST));
}
