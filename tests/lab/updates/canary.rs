//! Tests automatic canary analysis under load: a bad release, good releases, an outage of a dependency, too little
//! traffic and a change of leader.

use std::io::{Error, ErrorKind};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::canary::{analysis, wait_ended};
use crate::support::harness::{Lab, count, node_name};
use crate::support::keep_alive::succeeds;
use crate::support::nodes::{leader, on};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{paced, whoami};

/// Number of requests per second that all clients send together.
const RATE: u32 = 200;
const CLIENTS: u32 = 4;
/// Maximum time between the first and the last failed request while a faulty canary receives traffic.
const MAX_EXPOSURE: Duration = Duration::from_secs(5);
const MAX_FAILURES: usize = 25;
/// Time for which the dependency works between its two outages.
const TIME_BETWEEN_OUTAGES: Duration = Duration::from_secs(2);
/// Length of the dependency's second outage.
const SECOND_OUTAGE: Duration = Duration::from_secs(1);

/// Creates the service `web`, whose updates begin with a canary that gets `share` of the connections.
fn create_web(lab: &Lab, share: &str, options: &str) {
    lab.must(&format!(
        "service create -q --name web --replicas 3 -p 8080:80 --update-order start-first --update-monitor 1s \
         --update-canary {share} --update-canary-auto {options} mesh/whoami:1"
    ));
    lab.wait_converged();
}

/// Runs `work` while clients send [`RATE`] requests per second to `node`. Returns the times of the failed requests.
fn under_load(lab: &Lab, node: u8, work: impl FnOnce()) -> Vec<Instant> {
    let (stop, failures) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let send = |_| {
        // Do not count timeouts as failures. They are caused by a busy test machine, not by the canary.
        let is_timeout = |error: &Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
        if whoami(on(node, 8080)).is_err_and(|error| !is_timeout(&error)) {
            failures.lock().unwrap().push(Instant::now());
        }
        Ok(Duration::ZERO)
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for _ in 0..CLIENTS {
            scope.spawn(|| lab.client(|| paced(RATE / CLIENTS, &stop, send)));
        }
        work();
    });
    failures.into_inner().unwrap()
}

/// Returns the canary's numbers of failed and total requests, as reported in the update status of `web`.
fn evidence(lab: &Lab) -> (u32, u32) {
    let text = analysis(lab);
    let words: Vec<_> = text.split(' ').collect();
    let counts = |words: &[&str]| {
        (words[0].parse().ok())
            .zip(words[2].parse().ok())
            .filter(|_| words[1] == "of")
    };
    words.windows(3).find_map(counts).unwrap_or_default()
}

#[test]
fn failing_canary_stops_receiving_traffic_within_five_seconds() {
    let lab = Lab::up("badcan", 3);
    create_web(&lab, "10%", "");
    for _ in 0..count(1, 4) {
        let failures = under_load(&lab, 2, || {
            let update = lab.ctl(&["service", "update", "--env-add", "WHOAMI_FAIL_PERCENT=20", "web"]);
            assert!(
                update.code != 0 && update.stderr.contains("failed on the new version"),
                "{update:?}"
            );
            assert_eq!(wait_ended(&lab)["State"], "rollback_completed");
        });
        let exposure = failures[failures.len() - 1] - failures[0];
        println!(
            "{} requests failed in {exposure:?}; {}",
            failures.len(),
            analysis(&lab)
        );
        assert!(failures.len() <= MAX_FAILURES && exposure <= MAX_EXPOSURE);
    }
    let tasks = lab.ctl(&["service", "ps", "web"]);
    assert!(
        tasks.stderr.contains("Canary analysis of web failed"),
        "{tasks:?}"
    );
    let events = lab.must("events --since 10m --until 0s --filter service=web");
    assert!(
        events.contains("canary=failed") && events.contains("failed on the new version"),
        "{events}"
    );
}

/// Only one connection of the pool reaches the canary, and the client never closes a connection by itself.
#[test]
#[ignore = "slow"]
fn failing_canary_behind_keep_alive_connections_leaves_the_traffic() {
    let lab = Lab::up("poolcan", 1);
    create_web(&lab, "25%", "--rollback-monitor 1s");
    let connect = || lab.client(|| TcpStream::connect(on(1, 8080))).unwrap();
    let mut pool = vec![connect(), connect(), connect()];
    lab.must("service update -d --env-add WHOAMI_FAIL_PERCENT=100 web");
    pool.push(lab.wait("a connection to the canary", || {
        let mut stream = connect();
        (!succeeds(&mut stream).unwrap()).then_some(stream)
    }));
    let (begun, mut exposure) = (Instant::now(), Duration::ZERO);
    lab.wait("the update to be rolled back", || {
        for stream in &mut pool {
            match succeeds(stream) {
                Ok(true) => {}
                Ok(false) => exposure = begun.elapsed(),
                Err(_) => *stream = connect(),
            }
        }
        (lab.cluster("/services/web")["UpdateStatus"]["State"] == "rollback_completed").then_some(())
    });
    println!("requests failed for {exposure:?}; {}", analysis(&lab));
    assert!(exposure <= MAX_EXPOSURE);
    assert!(pool.iter_mut().all(|stream| succeeds(stream).unwrap()));
}

/// Every second update starts while the database, which both versions need, is unreachable. A second outage follows
/// shortly after the first.
#[test]
#[ignore = "slow"]
fn healthy_canary_passes_analysis_despite_dependency_outages() {
    let lab = Lab::up("goodcan", 2);
    lab.must("network create -d overlay net");
    lab.must("service create -q --name db --network net mesh/whoami:1");
    create_web(
        &lab,
        if count(0, 1) == 0 { "50%" } else { "10%" },
        "--network net -e WHOAMI_UPSTREAM=http://db/",
    );
    under_load(&lab, 2, || {
        for release in 0..count(1, 8) {
            let has_outage = release % 2 == 0;
            let begin_outage = || lab.must("service update --allow-from-add none db");
            let end_outage = || lab.must("service update --label-rm mesh.allow --confirm-opening db");
            has_outage.then(begin_outage);
            lab.must(&format!("service update -d --env-add RELEASE={release} web"));
            if has_outage {
                lab.wait("the canary to report failures", || {
                    (evidence(&lab).0 >= 10).then_some(())
                });
                end_outage();
                thread::sleep(TIME_BETWEEN_OUTAGES);
                begin_outage();
                thread::sleep(SECOND_OUTAGE);
                end_outage();
            }
            let status = wait_ended(&lab);
            println!("release {release}: {}", status["CanaryAnalysis"]);
            assert!(
                status["State"] == "completed" && analysis(&lab).starts_with("passed"),
                "{status}"
            );
        }
    });
}

#[test]
#[ignore = "slow"]
fn canary_analysis_keeps_its_counts_after_leader_change() {
    let lab = Lab::with_managers("heldcan", 3, 3);
    create_web(&lab, "50%", "");
    let held = lab.ctl(&["service", "update", "--image", "mesh/whoami:2", "web"]);
    assert!(
        held.code == 1 && held.stderr.contains("held: too little traffic"),
        "{held:?}"
    );
    let old_leader = leader(&lab);
    let other = old_leader % 3 + 1;
    let before = lab.wait("request counts to be committed", || {
        lab.client(|| whoami(on(other, 8080))).unwrap();
        Some(evidence(&lab).1).filter(|requests| *requests > 20)
    });
    lab.fault(&["kill", &node_name(old_leader).to_string()]);
    lab.wait("a new leader", || (leader(&lab) != old_leader).then_some(()));
    // Restart the old leader's meshd. The canary task may run on that node, and only the local meshd reports its
    // request counts.
    lab.fault(&["start", &node_name(old_leader).to_string()]);
    // Check that the new leader adds to the old leader's request count. Send requests slowly, so that a count that had
    // restarted from zero would be lower than `inherited`.
    let inherited = evidence(&lab).1;
    let first = lab.wait("the new leader to commit request counts", || {
        lab.client(|| whoami(on(other, 8080))).unwrap();
        thread::sleep(Duration::from_millis(300));
        Some(evidence(&lab).1).filter(|now| *now != inherited)
    });
    assert!(
        first > inherited && inherited >= before,
        "{before}, {inherited}, {first}"
    );
    let failures = under_load(&lab, other, || assert_eq!(wait_ended(&lab)["State"], "completed"));
    assert_eq!(failures.len(), 0);
}
