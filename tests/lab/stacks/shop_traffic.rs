//! Tests updates and the service map with the example stack's keep-alive, WebSocket and gRPC connections.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use mesh_api::map::ServiceMap;
use mesh_map::summary::{Health, Summary};
use serde_json::Value;

use crate::support::harness::Lab;
use crate::support::nodes::on;
use crate::support::processes::cgroup_file;
use crate::support::shop::{DEPLOY, PORT, RECIPES, SERVERS, Shop};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::paced;

/// Time after which the map must reflect a fault. A request counts as waiting after 2 seconds.
const DETECTION: Duration = Duration::from_secs(5);
/// The WebSocket opcodes (RFC 6455 section 5.2).
const TEXT: u8 = 1;
const CLOSE: u8 = 8;

/// Opens a WebSocket, requests the totals `times` times, and makes the server close the connection.
fn watch_totals(times: usize) -> io::Result<()> {
    let stream = &TcpStream::connect(on(2, PORT))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let write = |bytes: &[u8]| { stream }.write_all(bytes);
    let send = |opcode: u8, text: [u8; 3]| write(&[&[0x80 | opcode, 0x83, 0, 0, 0, 0], &text[..]].concat());
    write(
        b"GET /live HTTP/1.1\r\nHost: shop\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
          Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
    )?;
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > 2 {}
    if !head.starts_with("HTTP/1.1 101") {
        return Err(io::Error::other(head));
    }
    for turn in 0..=times {
        send(TEXT, if turn < times { *b"get" } else { *b"bye" })?;
        let mut header = [0; 2];
        reader.read_exact(&mut header)?;
        reader.read_exact(&mut vec![0; header[1].into()])?;
        if header[0] == 0x80 | CLOSE {
            break;
        }
        thread::sleep(Duration::from_millis(500));
    }
    send(CLOSE, *b"\x03\xe8.")?;
    reader.read_to_end(&mut Vec::new()).map(drop)
}

/// Runs `work` while a client opens one WebSocket after another, each for `times` messages. Returns how many
/// of them ended in order.
fn with_web_sockets(lab: &Lab, times: usize, work: impl FnOnce()) -> usize {
    lab.client(|| watch_totals(1)).unwrap();
    let stop = AtomicBool::new(false);
    let watch = |_| {
        watch_totals(times)
            .map(|()| Duration::ZERO)
            .map_err(|error| error.to_string())
    };
    thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let client = scope.spawn(|| lab.client(|| paced(1, &stop, watch)));
        work();
        drop(guard);
        client.join().unwrap().done
    })
}

/// Returns the tasks whose process has ended with `SIGKILL`.
fn killed_tasks(lab: &Lab) -> Vec<Value> {
    let mut tasks = lab.cluster("/tasks").as_array().unwrap().clone();
    tasks.retain(|task| task["Status"]["ContainerStatus"]["ExitCode"] == 137);
    tasks
}

/// Each order is one unary gRPC call, which the application does not repeat.
#[test]
#[ignore = "takes ten minutes"]
fn twenty_updates_with_shutdown_recipes_lose_no_request() {
    let shop = Shop::deployed(Lab::up("recipes", 3), RECIPES);
    let update = || {
        for release in ["2", "3", "1"].iter().cycle().take(20) {
            shop.run(&format!("RELEASE={release} {DEPLOY} {RECIPES} shop"));
            shop.wait_released(release);
            assert_eq!(killed_tasks(&shop.lab), [Value::Null; 0]);
        }
    };
    shop.assert_stored(&shop.under_load(|| assert!(with_web_sockets(&shop.lab, 60, update) > 0)));
}

#[test]
#[ignore = "takes two minutes"]
fn update_without_shutdown_recipes_reports_every_kill() {
    let shop = Shop::deployed(Lab::up("nograce", 3), "");
    let mut printed = String::new();
    let update = || printed = shop.run(&format!("RELEASE=2 {DEPLOY} shop"));
    // The kills can cut every WebSocket.
    let loads = shop.under_load(|| _ = with_web_sockets(&shop.lab, 60, update));
    println!(
        "{printed}{} requests failed",
        loads.iter().map(|load| load.failed.len()).sum::<usize>()
    );
    let (killed, report) = (killed_tasks(&shop.lab), "killed after the grace period with");
    // The gRPC servers ignore the stop signal.
    assert!(killed.len() >= 3, "{killed:?}");
    for output in [printed, shop.lab.must("stack ps --no-trunc shop")] {
        assert_eq!(output.matches(report).count(), killed.len(), "{output}");
    }
    let events = shop.lab.must("events --since 10m --until 0s");
    assert_eq!(events.matches("task_killed").count(), killed.len(), "{events}");
}

/// Returns the target, the health and the problems of each edge of the last ten seconds.
fn edges(lab: &Lab) -> Vec<(String, Health, String)> {
    let map: ServiceMap = serde_json::from_value(lab.api(1, "/mesh/v1/map?since=10s")).unwrap();
    map.edges
        .iter()
        .map(|it| {
            (
                it.target.name.clone(),
                Health::of(&it.traffic),
                Summary::of(it).problems,
            )
        })
        .collect()
}

/// Returns whether no edge has a problem, and the three HTTP edges are healthy.
fn is_clean(edges: &[(String, Health, String)]) -> bool {
    let is_good = |name| {
        edges
            .iter()
            .any(|(target, health, _)| target == name && *health == Health::Good)
    };
    edges
        .iter()
        .all(|(_, health, problems)| *health <= Health::Good && problems.is_empty())
        && ["shop_proxy", "shop_web", "shop_app"].into_iter().all(is_good)
}

/// Asserts that `holds` is true of the map for longer than the map's period.
fn assert_stays(lab: &Lab, what: &str, holds: impl Fn(&[(String, Health, String)]) -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(12) {
        let edges = edges(lab);
        assert!(holds(&edges), "{what} after {:?}: {edges:?}", begun.elapsed());
        thread::sleep(Duration::from_millis(500));
    }
    println!("{what}:\n{}", lab.must("map --since 10s"));
}

#[test]
#[ignore = "takes ten minutes"]
fn map_never_shows_broken_service_as_healthy() {
    let shop = Shop::deployed(Lab::up("broken", 3), "");
    let lab = &shop.lab;
    let recover = || {
        lab.wait_up_to(Duration::from_mins(2), "a map without problems", || {
            thread::sleep(Duration::from_millis(500));
            is_clean(&edges(lab)).then_some(())
        });
    };
    let check = |service: &str, fault: &str, set_broken: &dyn Fn(bool)| {
        set_broken(true);
        thread::sleep(DETECTION);
        assert_stays(lab, &format!("{service} {fault}"), |edges| {
            edges
                .iter()
                .all(|(target, health, _)| target != service || *health != Health::Good)
        });
        set_broken(false);
        recover();
    };
    let break_each = || {
        recover();
        assert_stays(lab, "nothing is broken", is_clean);
        check("shop_orders", "fails every call", &|is_broken| {
            let change = if is_broken {
                "orders RENAME TO lost"
            } else {
                "lost RENAME TO orders"
            };
            shop.run(&format!(
                "meshctl exec shop_db.1 psql -U postgres -c 'ALTER TABLE {change}'"
            ));
        });
        for service in SERVERS.map(|(name, _)| format!("shop_{name}")) {
            let tasks = lab.running(&service);
            check(&service, "hangs", &|is_broken| {
                for task in &tasks {
                    fs::write(
                        cgroup_file(task.pid, "cgroup.freeze"),
                        if is_broken { "1" } else { "0" },
                    )
                    .unwrap();
                }
            });
            check(&service, "has no tasks", &|is_broken| {
                lab.must(&format!(
                    "service scale {service}={}",
                    if is_broken { 0 } else { tasks.len() }
                ));
            });
        }
    };
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _guard = StopOnDrop(&ended);
        scope.spawn(|| shop.order(0, &ended));
        assert!(with_web_sockets(lab, 1, break_each) > 0);
    });
}
