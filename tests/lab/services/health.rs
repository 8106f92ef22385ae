//! Tests how health checks affect traffic. A task whose check fails gets no new connections, a task that stays
//! unhealthy is replaced, and a task that never becomes healthy gets no traffic.
//!
//! A health check is either a command (Docker's `Healthcheck`) or an HTTP request (`--health-http PORT/PATH`, or the
//! container label `mesh.health-http` for other clients). The built-in images have a default HTTP check, so their tasks
//! are listening once they are RUNNING.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::harness::{Lab, RunningTask};
use crate::support::nodes::on;
use crate::support::tasks::task_ids;
use crate::support::traffic::{IO_TIMEOUT, Load, assert_no_failures, load, responders, whoami};

const INTERVAL: Duration = Duration::from_secs(1);

/// Makes the task's `/healthz` endpoint respond with `status` from now on.
fn set_health(lab: &Lab, task: &RunningTask, status: u16) {
    let response = lab.inside_task(task.node, &task.id, || -> io::Result<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, 80))?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        let line = format!("POST /healthz?status={status} HTTP/1.1");
        write!(
            stream,
            "{line}\r\nHost: web\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        )?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    });
    let response = response.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Runs `work` while clients send 150 requests per second across all nodes. Asserts that no request fails.
fn under_load<T>(lab: &Lab, port: u16, work: impl FnOnce() -> T) -> T {
    let targets: Vec<_> = (1..=3).map(|node| on(node, port)).collect();
    let stop = AtomicBool::new(false);
    let (stop, targets) = (&stop, &targets);
    thread::scope(|scope| {
        let loads: Vec<_> = (0..3)
            .map(|_| scope.spawn(move || lab.client(|| load(targets, 50, stop))))
            .collect();
        // Stop the client threads even if `work` panics. Otherwise `thread::scope` would wait for them forever.
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        stop.store(true, Ordering::Relaxed);
        let loads: Vec<Load> = loads.into_iter().map(|load| load.join().unwrap()).collect();
        let done = done.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        assert_no_failures(&loads);
        done
    })
}

/// Sends requests to `port` on every node for the duration `span`. Returns the time of the last response from `task`,
/// measured from the start of this call.
fn last_served(lab: &Lab, port: u16, task: &str, span: Duration) -> Duration {
    lab.client(|| {
        let (begun, mut last) = (Instant::now(), Duration::ZERO);
        while begun.elapsed() < span {
            for node in 1..=3 {
                let sent = begun.elapsed();
                if whoami(on(node, port)).unwrap()["task"] == task {
                    last = sent;
                }
            }
        }
        last
    })
}

/// Waits until each node balances requests to the published `port` over exactly `count` tasks. `includes` is the ID of
/// a task that must be among them.
fn wait_for_backends(lab: &Lab, port: u16, count: usize, includes: &str) {
    for node in 1..=3 {
        let to = on(node, port);
        lab.wait(&format!("n{node} to balance over {count} tasks"), || {
            let seen = lab.client(|| responders(20 * count, || whoami(to)));
            (seen.len() == count && seen.contains(includes)).then_some(())
        });
    }
}

/// Fails a task's health check and lets it recover. While the check fails, the task must get no new connections, and
/// `service ps` must show the check's output.
#[test]
#[ignore = "slow"]
fn unhealthy_task_gets_no_connections_until_it_recovers() {
    let lab = Lab::up("health", 3);
    let create = "service create --name web --replicas 3 -p 8080:80 --health-interval 1s --health-retries 1000 \
                  mesh/whoami:1";
    lab.ctl(&create.split_whitespace().collect::<Vec<_>>()).ok();
    let all = task_ids(&lab, "web");
    let ps = || lab.ctl(&["service", "ps", "--no-trunc", "web"]).ok();
    let failure = "health check failed: GET /healthz on port 80: 503 Service Unavailable";
    under_load(&lab, 8080, || {
        for victim in lab.running("web") {
            set_health(&lab, &victim, 503);
            let last = last_served(&lab, 8080, &victim.id, 3 * INTERVAL);
            println!("the task received traffic for {last:?} after becoming unhealthy");
            assert!(
                last <= INTERVAL + Duration::from_secs(1),
                "the task still received traffic {last:?} after becoming unhealthy"
            );
            assert!(ps().contains(failure), "{}", ps());
            set_health(&lab, &victim, 200);
            wait_for_backends(&lab, 8080, 3, &victim.id);
        }
    });
    assert_eq!(task_ids(&lab, "web"), all, "no task should be replaced");
    assert!(!ps().contains("health check failed"), "{}", ps());
}

#[test]
fn last_backend_keeps_serving_after_failed_health_check() {
    let lab = Lab::up("lastone", 2);
    lab.must(
        "service create -q --name web -p 8080:80 --health-interval 500ms --health-retries 1000 mesh/whoami:1",
    );
    let task = lab.running("web").remove(0);
    for (status, event) in [(503, "task_failing"), (200, "task_recovered")] {
        set_health(&lab, &task, status);
        lab.wait(&format!("the event {event}"), || {
            lab.client(|| whoami(on(task.node, 8080))).unwrap();
            lab.must("events --since 10m --until 0s")
                .contains(event)
                .then_some(())
        });
        lab.wait_converged();
        for node in 1..=2 {
            assert_eq!(
                lab.client(|| whoami(on(node, 8080))).unwrap()["task"],
                task.id,
                "after {event}"
            );
        }
    }
}

/// A task that stays unhealthy fails. Its error contains `unhealthy container` and the health check's output. The
/// restart policy then replaces the task.
#[test]
fn unhealthy_task_is_replaced_and_create_waits_for_health() {
    let lab = Lab::up("unwell", 3);
    let create = "service create --name web --replicas 3 -p 8080:80 --health-interval 500ms --health-retries 2 \
                  --restart-delay 0s mesh/whoami:1";
    lab.ctl(&create.split_whitespace().collect::<Vec<_>>()).ok();
    let before = task_ids(&lab, "web");
    let victim = lab.running("web").remove(0);
    under_load(&lab, 8080, || {
        set_health(&lab, &victim, 503);
        let after = lab.wait("a replacement task", || {
            let now = task_ids(&lab, "web");
            (now.len() == 3 && !now.contains(&victim.id)).then_some(now)
        });
        assert_eq!(
            after.intersection(&before).count(),
            2,
            "the other tasks should not be replaced"
        );
    });
    let listed = lab.ctl(&["service", "ps", "--no-trunc", "web"]).ok();
    assert!(
        listed.contains("unhealthy container (health check failed: GET /healthz on port 80: 503"),
        "{listed}"
    );

    // Check that `service create` does not return until the new tasks are listening and every node routes traffic to
    // them.
    let create = [
        "service",
        "create",
        "--name",
        "late",
        "--replicas",
        "3",
        "-p",
        "8081:80",
        "mesh/whoami:1",
        "--start-delay",
        "2s",
    ];
    let begun = Instant::now();
    lab.ctl(&create).ok();
    assert!(
        begun.elapsed() >= Duration::from_secs(2),
        "the task was RUNNING before it was listening"
    );
    for node in 1..=3 {
        let to = on(node, 8081);
        lab.client(|| responders(40, || whoami(to)));
    }
}

#[test]
#[ignore = "slow"]
fn update_pauses_or_rolls_back_when_new_tasks_are_unhealthy() {
    let lab = Lab::up("sick", 3);
    for (name, port, action, state) in [
        ("paused", "8080:80", "pause", "paused"),
        ("back", "8081:80", "rollback", "rollback_completed"),
    ] {
        let create = format!(
            "service create --name {name} --replicas 3 -p {port} --update-order start-first --update-failure-action \
             {action} --update-monitor 1s --rollback-monitor 1s --restart-max-attempts 1 --restart-delay 0s \
             --health-start-period 1s --health-interval 500ms --health-retries 2 mesh/whoami:1"
        );
        lab.ctl(&create.split_whitespace().collect::<Vec<_>>()).ok();
        let port: u16 = port[..4].parse().unwrap();
        under_load(&lab, port, || {
            lab.ctl(&[
                "service",
                "update",
                "-d",
                "--image",
                "mesh/whoami:2",
                "--args",
                "--fail-health",
                name,
            ])
            .ok();
            lab.wait("the update to pause or roll back", || {
                let service = lab.api(1, &format!("/services/{name}"));
                (service["UpdateStatus"]["State"] == state).then_some(())
            });
        });
        let to = on(1, port);
        let versions = lab.client(|| {
            (0..30)
                .map(|_| whoami(to).unwrap()["version"].clone())
                .collect::<Vec<_>>()
        });
        assert!(
            versions.iter().all(|version| version == "1"),
            "{name}: {versions:?}"
        );
        let listed = lab.ctl(&["service", "ps", "--no-trunc", name]).ok();
        assert!(listed.contains("unhealthy container"), "{listed}");
    }
}
