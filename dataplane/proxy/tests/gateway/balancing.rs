//! Balancing, retries, drains and counts.

use hyper::Request;
use mesh_proxy::gateway::protocol::{Method, Role};
use mesh_route::{BackendProtocol, Options};
use tokio::net::TcpListener;

use crate::support::*;

async fn two_tasks(options: Options) -> (World, [Task; 2]) {
    let (mut world, first) = World::with_task(options).await;
    let second = Task::start(("127.0.0.2", first.address.port())).await;
    world.edit("web", |web| {
        web.upstream.backends.push(backend(second.address.ip()));
    });
    (world, [first, second])
}

/// Returns a gateway that tries the listener first, and then the task.
async fn with_reserve(options: Options) -> (World, TcpListener, Task) {
    let (mut world, task) = World::with_task(options).await;
    let (listener, address) = listen(("127.0.0.2", task.address.port())).await;
    world.edit("web", |web| {
        web.upstream.backends[0].role = Role::Reserve;
        web.upstream.backends.push(backend(address.ip()));
    });
    (world, listener, task)
}

async fn spread(world: &World, tasks: &[Task; 2], headers: &str) -> [usize; 2] {
    send(
        world.http,
        &(keep_alive("GET /", headers).repeat(19) + &request("GET /", headers)),
    )
    .await;
    tasks.each_ref().map(|task| task.take().len())
}

#[tokio::test]
async fn one_connection_follows_weights_zones_and_affinity() {
    let (mut world, tasks) = two_tasks(Options::default()).await;
    world.edit("web", |web| web.upstream.method = Method::RoundRobin);
    skip(10).await;
    assert_eq!(spread(&world, &tasks, "").await, [10, 10]);
    let counts = world.counts();
    assert!(
        counts.responses == [0, 20, 0, 0, 0] && counts.opened < 20,
        "{counts:?}"
    );
    world.edit("web", |web| web.upstream.backends[0].weight = 9);
    assert_eq!(spread(&world, &tasks, "").await, [18, 2]);
    world.edit("web", |web| web.upstream.method = Method::Affinity);
    assert!(spread(&world, &tasks, "").await.contains(&20));
    world.edit("web", |web| {
        (web.upstream.method, web.upstream.backends[0].role) = (Method::Adaptive, Role::Reserve);
    });
    assert_eq!(spread(&world, &tasks, "").await, [0, 20]);
}

#[tokio::test]
async fn least_requests_avoids_busy_task() {
    let (mut world, tasks) = two_tasks(Options::default()).await;
    world.edit("web", |web| web.upstream.method = Method::LeastRequests);
    let mut busy = open(world.http, &request("POST /echo", "Content-Length: 1\r\n")).await;
    read_until(&mut busy, "\r\n\r\n").await;
    assert!(spread(&world, &tasks, "").await.contains(&20));
}

#[tokio::test]
async fn sticky_cookie_holds_until_task_drains() {
    let (mut world, tasks) = two_tasks(Options {
        sticky_cookie: Some("task".into()),
        ..Options::default()
    })
    .await;
    let response = world.get("/", "").await;
    let cookie = format!(
        "Cookie: a=b; {}\r\n",
        response
            .split_once("Set-Cookie: ")
            .unwrap()
            .1
            .split_once(';')
            .unwrap()
            .0
    );
    let index = spread(&world, &tasks, &cookie)
        .await
        .iter()
        .position(|count| *count == 21)
        .unwrap();
    world.edit("web", |web| web.upstream.backends[index].role = Role::Draining);
    assert_has(&world.get("/", &cookie).await, &["Set-Cookie: task="]);
    assert_eq!(tasks[index].take().len(), 0);
}

#[tokio::test]
async fn only_safe_requests_are_repeated() {
    let (world, listener, task) = with_reserve(Options::default()).await;
    for (line, size, status) in [
        ("PUT /", 64 << 10, 200),
        ("PUT /", 65 << 10, 502),
        ("POST /", 1, 502),
    ] {
        let body = "x".repeat(size - 1) + "!";
        let text = request(line, &format!("Content-Length: {size}\r\n")) + &body;
        let crash =
            async { read_until(&mut tokio::io::BufReader::new(answer(&listener, "").await.0), "!").await };
        assert_eq!(
            statuses(&tokio::join!(send(world.http, &text), crash).0),
            [status],
            "{line} {size}"
        );
        assert_eq!(
            task.take().iter().filter(|seen| seen.ends_with(&body)).count(),
            usize::from(status == 200)
        );
    }
    drop(listener);
    assert_has(&world.post("/", "order").await, &["200 OK", "\norder"]);
    assert_eq!(
        world.counts().outcomes(true),
        (4, 4),
        "each request counts once, before retries"
    );
}

#[tokio::test]
async fn refused_http2_stream_is_repeated() {
    let (world, listener, _task) = with_reserve(Options {
        backend: BackendProtocol::H2c,
        ..Options::default()
    })
    .await;
    tokio::spawn(async move {
        let mut server = h2::server::handshake(listener.accept().await.unwrap().0)
            .await
            .unwrap();
        while let Some(Ok((_request, mut response))) = server.accept().await {
            response.send_reset(h2::Reason::REFUSED_STREAM);
        }
    });
    assert_has(
        &world.post("/", "order").await,
        &["POST http://a.example.test/\n", "\norder"],
    );
}

#[tokio::test]
async fn lost_task_ends_waiting_requests() {
    let (mut world, listener, task) = with_reserve(Options::default()).await;
    let (get, post) = (
        open(world.http, &request("GET /", "")).await,
        open(world.http, &request("POST /", "")).await,
    );
    let _silent = (answer(&listener, "").await, answer(&listener, "").await);
    skip(3).await;
    assert_eq!(world.counts().waiting, 2);
    world.edit("web", |web| web.upstream.backends.truncate(1));
    assert_eq!(statuses(&rest(get).await), [200]);
    skip(5).await;
    assert_eq!((statuses(&rest(post).await), task.take().len()), (vec![502], 1));
}

#[tokio::test]
async fn draining_task_finishes_its_stream() {
    let (mut world, listener, task) = with_reserve(Options {
        compress: true,
        ..Options::default()
    })
    .await;
    let mut client = open(world.http, &request("GET /", "Accept-Encoding: gzip\r\n")).await;
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n";
    let (mut server, _) = answer(&listener, head).await;
    read_until(&mut client, "first").await;
    world.edit("web", |web| web.upstream.backends[1].role = Role::Draining);
    skip(600).await;
    assert_eq!(
        (statuses(&world.get("/", "").await), task.take().len()),
        (vec![200], 1)
    );
    write(&mut server, "4\r\nlast\r\n0\r\n\r\n").await;
    assert_has(&rest(client).await, &["last\r\n0\r\n\r\n"]);
    assert_eq!(rest(server).await, "");
}

#[tokio::test]
async fn removed_service_finishes_requests_until_drain_limit() {
    let (mut world, listener, _task) = with_reserve(Options::default()).await;
    let finishing = open(world.http, &request("GET /", "")).await;
    let (mut server, _) = answer(&listener, "").await;
    let hanging = open(world.http, &request("GET /", "")).await;
    let _silent = answer(&listener, "").await;
    world.table.services.remove("web");
    world.apply();
    assert_eq!(statuses(&world.get("/", "").await), [404]);
    skip(10).await;
    write(&mut server, "HTTP/1.1 204 OK\r\n\r\n").await;
    assert_eq!(statuses(&rest(finishing).await), [204]);
    skip(20).await;
    assert_eq!(statuses(&rest(hanging).await), [502]);
}

#[tokio::test]
async fn replaced_gateway_finishes_requests() {
    let (mut world, _task) = World::with_task(Options::default()).await;
    let (mut http1, mut http2) = (
        open(world.http, &keep_alive("GET /", "")).await,
        world.http2().await,
    );
    read_until(&mut http1, "\n\n").await;
    let (response, mut body) = http2
        .send_request(
            Request::post("https://a.example.test/echo").body(()).unwrap(),
            false,
        )
        .unwrap();
    let mut echo = response.await.unwrap().into_body();
    world.renew();
    world.tls(world.https, HOST).await.unwrap();
    let drained = tokio::spawn(world.drain.finish());
    tokio::task::yield_now().await;
    write(&mut http1, &keep_alive("POST /", "")).await;
    assert_has(&rest(http1).await, &["200 OK", "Connection: close"]);
    body.send_data("late".into(), true).unwrap();
    assert_eq!(echo.data().await.unwrap().unwrap(), "late");
    soon(drained).await.unwrap();
}

#[tokio::test]
async fn grpc_call_to_http1_service_blames_no_task() {
    let (world, listener, _task) = with_reserve(Options::default()).await;
    let call = Request::post("https://a.example.test/")
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    let (response, _) = world.http2().await.send_request(call, true).unwrap();
    answer(&listener, "HTTP/1.1 400 Bad Request\r\n\r\n").await;
    response.await.unwrap();
    assert_eq!(
        world
            .report()
            .traffic
            .into_iter()
            .map(|(it, _)| it.task)
            .collect::<Vec<_>>(),
        [None]
    );
}

#[tokio::test]
async fn unread_body_never_precedes_request_of_another_client() {
    const RESPONSE: &str = "HTTP/1.1 204 OK\r\n\r\n";
    let (mut world, listener, _task) = with_reserve(Options::default()).await;
    let forwarded = "X-Forwarded-For: 192.0.2.7\r\n";
    for (is_trusted, header) in [
        (false, ""),
        (false, forwarded),
        (false, "Via: 1.1 cdn\r\n"),
        (false, "X-Real-IP: 192.0.2.7\r\n"),
        (true, forwarded),
    ] {
        world.table.settings.trusted_proxies =
            Vec::from_iter(is_trusted.then(|| "127.0.0.1/32".parse().unwrap()));
        world.apply();
        let post = keep_alive("POST /", &format!("{header}Content-Length: 10\r\n"));
        let mut client = open(world.http, &(post + "GET /evil?")).await;
        let (mut poisoned, _) = answer(&listener, "").await;
        read_until(&mut poisoned, "GET /evil?").await;
        write(&mut poisoned, RESPONSE).await;
        read_until(&mut client, "\r\n\r\n").await;
        if header.is_empty() {
            client = open(world.http, &request("GET /", "")).await;
        } else {
            write(&mut client, &request("GET /", header)).await;
        }
        answer(&listener, "HTTP/1.0 204 OK\r\n\r\n").await;
        assert_eq!(
            (statuses(&rest(client).await), rest(poisoned).await),
            (vec![204], String::new())
        );
    }
}

#[tokio::test]
async fn uploads_of_one_client_connection_reuse_connection_to_task() {
    let (world, _task) = World::with_task(Options::default()).await;
    let post = keep_alive("POST /", "Content-Length: 3\r\n") + "tea";
    assert_eq!(
        statuses(&send(world.http, &(post.repeat(19) + &request("GET /", ""))).await),
        [200; 20]
    );
    let counts = world.counts();
    assert!(counts.opened < 19, "{counts:?}");
}
