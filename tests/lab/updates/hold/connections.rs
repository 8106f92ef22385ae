//! Tests that the replacement of a service's only task delays new connections instead of refusing them.

use std::io::{self, ErrorKind};
use std::net::{SocketAddrV4, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::dns_client::vip;
use crate::support::harness::{Lab, RunningTask, count};
use crate::support::hold::{HOST, fetch};
use crate::support::images::import_busybox;
use crate::support::keep_alive::whoami_on;
use crate::support::nodes::on;
use crate::support::notifications::problems;
use crate::support::tasks::{inside, lab_with_network, start, task_ids};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{paced, whoami};

#[derive(Debug)]
struct Attempt {
    to: SocketAddrV4,
    opened: Instant,
    ended: Instant,
    result: io::Result<String>,
}

/// Opens five connections per second to each of the `targets` until `stop` is set, without waiting for earlier ones.
fn attempts(targets: [SocketAddrV4; 2], stop: &AtomicBool) -> Vec<Attempt> {
    let all = Mutex::new(Vec::new());
    let attempt = |to| {
        let opened = Instant::now();
        let attempt = Attempt {
            to,
            opened,
            result: fetch(to),
            ended: Instant::now(),
        };
        all.lock().unwrap().push(attempt);
    };
    thread::scope(|scope| {
        paced(10, stop, |turn| {
            scope.spawn(move || attempt(targets[turn % 2]));
            Ok(Duration::ZERO)
        })
    });
    all.into_inner().unwrap()
}

fn wait_for_state(lab: &Lab, state: &str) {
    lab.wait(state, || {
        lab.must("vip ls --filter service=web --format {{.State}}")
            .starts_with(state)
            .then_some(())
    });
}

/// Kills the task of `web`, and returns once the nodes know of its end.
fn crash(lab: &Lab) {
    let victim = lab.running("web").remove(0);
    kill(Pid::from_raw(victim.pid.try_into().unwrap()), Signal::SIGKILL).unwrap();
    lab.wait("the end of the task", || {
        (!task_ids(lab, "web").contains(&victim.id)).then_some(())
    });
    lab.wait_converged();
}

/// The callers are on n1, and the task is on another node.
#[test]
fn replacement_of_only_task_refuses_no_connection() {
    let lab = Lab::up("hold", 3);
    import_busybox(&lab, 1);
    lab.must("network create -d overlay net");
    let caller = start(&lab, "caller", 1, "");
    let create = format!(
        "meshctl service create -q --name web --network net --constraint node.role==worker --init --restart-delay 1s \
         --mount source=data,target=/data --update-monitor 1s --label mesh.drain=10s -p 8080:80 --protocol 81/http \
         -p {HOST}:80/http busybox \
         sh -c 'cd /data; echo >>index.html; sleep 3; busybox httpd -p 81; exec busybox httpd -f'"
    );
    lab.shell("/", &create).ok();
    let web = inside(&lab, &caller, || vip("web"));
    lab.wait("the first start", || lab.client(|| fetch(on(1, 80))).ok());

    let stop = AtomicBool::new(false);
    let mut unnoticed = Vec::new();
    let all: Vec<_> = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let vips = [80, 81].map(|port| SocketAddrV4::new(web, port));
        let (lab, caller, stop) = (&lab, &caller, &stop);
        let loads = [
            scope.spawn(move || inside(lab, caller, || attempts(vips, stop))),
            scope.spawn(move || lab.client(|| attempts([on(1, 8080), on(1, 80)], stop))),
        ];
        for _ in 0..count(1, 20) {
            for order in ["stop-first", "start-first"] {
                lab.must(&format!(
                    "service update -q --monitor --force --update-order {order} web"
                ));
            }
            let killed = Instant::now();
            crash(lab);
            unnoticed.push(killed..Instant::now());
            lab.wait("the restart", || lab.running("web").pop());
        }
        lab.must(&format!("volume move data n{}", 5 - lab.running("web")[0].node));
        drop(guard);
        loads.into_iter().flat_map(|load| load.join().unwrap()).collect()
    });

    let is_promised = |it: &&Attempt| {
        unnoticed
            .iter()
            .all(|time| it.ended < time.start || time.end < it.opened)
    };
    let failed: Vec<_> = all
        .iter()
        .filter(is_promised)
        .filter(|it| it.result.is_err())
        .collect();
    assert!(
        failed.is_empty(),
        "{} of {} connections failed: {failed:?}",
        failed.len(),
        all.len()
    );
    for to in [
        SocketAddrV4::new(web, 80),
        SocketAddrV4::new(web, 81),
        on(1, 8080),
        on(1, 80),
    ] {
        let own = all.iter().filter(|it| it.to == to);
        let longest = own.clone().map(|it| it.ended - it.opened).max().unwrap();
        let lost = own.clone().filter(|it| it.result.is_err()).count();
        println!(
            "{to}: {} connections, {lost} lost before a crash was known, longest {longest:.1?}",
            own.count()
        );
        assert!(longest > Duration::from_secs(1), "no connection to {to} was held");
    }
    lab.wait("the map to show the hold", || {
        lab.must("map").contains("held: ").then_some(())
    });
}

/// Starts a caller on n1, and the service `web` without a health check on n2. Returns the address of `web` last.
fn caller_and_web(name: &str, options: &str) -> (Lab, RunningTask, SocketAddrV4) {
    let lab = lab_with_network(name);
    let caller = start(&lab, "caller", 1, "");
    start(&lab, "web", 2, &format!("--no-healthcheck -p 8080:80 {options}"));
    let web = SocketAddrV4::new(inside(&lab, &caller, || vip("web")), 80);
    lab.wait("the first start", || inside(&lab, &caller, || whoami(web)).ok());
    (lab, caller, web)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: io::Result<T>) {
    assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
#[ignore = "slow"]
fn hold_is_shown_and_expires_without_meshd() {
    let options = format!("--restart-delay 1h --allow-from caller -p {HOST}:80/http");
    let (lab, caller, web) = caller_and_web("hexpiry", &options);
    let denied = start(&lab, "denied", 1, "");
    crash(&lab);
    wait_for_state(&lab, "holding");
    for arguments in [
        &["explain", "caller", "web:80"][..],
        &["explain", &format!("http://{HOST}")],
    ] {
        let explained = lab.ctl(arguments);
        assert!(
            explained.code == 1 && explained.stdout.contains("HELD"),
            "{explained:?}"
        );
    }
    assert_refused(inside(&lab, &denied, || whoami(web)));

    lab.fault(&["kill", "n1"]);
    assert_eq!(
        inside(&lab, &caller, || whoami(web)).unwrap_err().kind(),
        ErrorKind::TimedOut
    );
    assert!(
        lab.client(|| fetch(on(1, 80)))
            .unwrap_err()
            .to_string()
            .contains(" 503 ")
    );
    assert_refused(inside(&lab, &caller, || whoami(web)));
    assert_refused(lab.client(|| whoami(on(1, 8080))));

    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "active");
    lab.wait_converged();
    assert_refused(inside(&lab, &caller, || whoami(web)));
    assert!(lab.must("vip ls").contains("refusing"));
    assert!(
        lab.ctl(&["explain", "caller", "web:80"])
            .stdout
            .contains("FAILED")
    );
}

#[test]
#[ignore = "slow"]
fn open_connection_to_request_proxy_waits_for_restart() {
    let (lab, caller, web) = caller_and_web("hproxy", "--protocol 80/http -e WHOAMI_START_DELAY=3s");
    let mut stream = inside(&lab, &caller, || TcpStream::connect(web)).unwrap();
    let before = whoami_on(&mut stream).unwrap();
    lab.must("service update -d --force web");
    wait_for_state(&lab, "holding");
    lab.wait_converged();
    assert_ne!(whoami_on(&mut stream).unwrap()["task"], before["task"]);
}

#[test]
fn start_first_update_fails_if_task_never_listens() {
    let options = "--update-order start-first --container-label mesh.start-grace=8s";
    let (lab, caller, web) = caller_and_web("hdeaf", options);
    let old = task_ids(&lab, "web");
    // The image's health check follows the variable, so it passes.
    for check in ["--no-healthcheck", "--health-cmd="] {
        let failed = thread::scope(|scope| {
            let update =
                scope.spawn(|| lab.ctl(&["service", "update", check, "--env-add", "WHOAMI_PORT=81", "web"]));
            while !update.is_finished() {
                assert!(old.contains(&inside(&lab, &caller, || whoami(web)).unwrap()["task"]));
                thread::sleep(Duration::from_millis(50));
            }
            update.join().unwrap()
        });
        assert!(
            failed.stderr.contains("not listening on port 80 yet"),
            "{failed:?}"
        );
        assert!(
            failed.code == 1 && failed.stderr.contains("did not listen on port 80"),
            "{failed:?}"
        );
        assert_eq!(task_ids(&lab, "web"), old);
    }
}

#[test]
#[ignore = "slow"]
fn stop_first_release_that_never_listens_spares_other_replica() {
    let lab = Lab::up("hspare", 1);
    let create = "service create -q --no-healthcheck --container-label mesh.start-grace=8s --replicas 2";
    lab.must(&format!("{create} --name web -p 8080:80 mesh/whoami:1"));
    let old = task_ids(&lab, "web");
    let failed = lab.ctl(&["service", "update", "--env-add", "WHOAMI_PORT=81", "web"]);
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(
        failed
            .stderr
            .trim_end()
            .ends_with("keeps running, but does not listen on port 80"),
        "{failed:?}"
    );
    assert_eq!(task_ids(&lab, "web").intersection(&old).count(), 1);
    let wait_for_problem = |severity: &str| {
        lab.wait("status to name the port", || {
            let names_port = |it: &serde_json::Value| {
                it["Severity"] == severity
                    && it["Cause"]
                        .as_str()
                        .unwrap()
                        .contains("does not listen on port 80")
            };
            problems(&lab, 1).iter().any(names_port).then_some(())
        });
    };
    wait_for_problem("warning");
    lab.must("service update -d --update-parallelism 0 web");
    wait_for_problem("critical");

    lab.must("service update -q --env-rm WHOAMI_PORT web");
    let first = lab.ctl(&[
        "service",
        "create",
        "--no-healthcheck",
        "-p",
        "8081:81",
        "-e",
        "WHOAMI_START_DELAY=1h",
        "mesh/whoami:1",
    ]);
    assert!(
        first.stderr.contains("does not listen on port 81 yet"),
        "{first:?}"
    );
}

#[test]
#[ignore = "slow"]
fn old_task_serves_while_update_changes_target_port() {
    let options = format!("--update-order start-first --update-monitor 1s -p {HOST}:80/http");
    let (lab, ..) = caller_and_web("htarget", &options);
    let update = |from: u16, to: u16, options: &str| {
        lab.must(&format!(
            "service update {options} --publish-rm {from} --publish-add 8080:{to} \
             --label-add mesh.http={HOST}:{to} --env-add WHOAMI_PORT=81 web"
        ));
    };
    let assert_served_by = |task: &str| {
        lab.wait_converged();
        for to in [on(1, 8080), on(2, 8080), on(1, 80)] {
            let response = lab.client(|| fetch(to)).unwrap();
            assert!(response.contains(task), "{to}: {response}");
        }
    };
    let old = lab.running("web").remove(0).id;
    update(80, 82, "-d");
    lab.wait("the new task", || {
        lab.must("service ps --no-trunc web")
            .contains("port 82")
            .then_some(())
    });
    assert_served_by(&old);
    update(82, 81, "-q");
    let new = lab.running("web").remove(0).id;
    assert_ne!(new, old);
    assert_served_by(&new);
}

#[test]
#[ignore = "slow"]
fn canary_that_never_listens_is_rolled_back() {
    let options = "--replicas 2 --container-label mesh.start-grace=5s --update-failure-action rollback";
    let (lab, caller, web) = caller_and_web("hcanary", options);
    for order in ["start-first", "stop-first"] {
        lab.must(&format!(
            "service update -d --update-order {order} --update-canary 50% --update-canary-auto --env-add WHOAMI_PORT=81 web"
        ));
        lab.wait("the rollback", || {
            drop(inside(&lab, &caller, || whoami(web)));
            let state = lab.api(1, "/services/web")["UpdateStatus"]["State"].clone();
            assert_ne!(state, "completed");
            (state == "rollback_completed").then_some(())
        });
    }
}
