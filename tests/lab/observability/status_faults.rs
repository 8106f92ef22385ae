//! Breaks the example shop in many ways, and checks `meshctl status`, the notifications, the dashboard and the forecast of
//! `meshctl doctor` against what has happened.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::dashboard::Viewer;
use crate::support::harness::{Lab, count};
use crate::support::notifications::{NOTIFICATION_TIMEOUT, Receiver, problems};
use crate::support::shop::{DEPLOY, RECIPES, Shop};
use crate::support::threads::StopOnDrop;

/// Time after which the failures of the shop's start have left the recent half of the minute that `status` judges.
const STARTUP_FAILURE_EXPIRY: Duration = Duration::from_secs(35);

/// Time for which the leader's meshd is down during an ordinary restart.
const LEADER_OUTAGE: Duration = Duration::from_secs(8);

/// Time for which no notification may follow the last operation. It exceeds the four checks that report a problem.
const SILENCE_PERIOD: Duration = Duration::from_secs(45);

/// Time after which the services that are down must still be the predicted ones.
const STABLE_PERIOD: Duration = Duration::from_secs(30);

/// Time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A fault's name, the script that causes it, the subject and kind of its problem, and the script that repairs it.
type Fault = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

/// The repair that deploys the shop's files again.
const REDEPLOY: &str = "redeploy";

/// The database is on n3.
#[rustfmt::skip]
const FAULTS_OF_MACHINES: [Fault; 8] = [
    ("crash", "meshctl lab fault crash n3", "node n3", "node-down", "meshctl lab fault start n3"),
    ("meshd", "meshctl lab fault kill n2", "node n2", "node-down", "meshctl lab fault start n2"),
    ("isolation", "meshctl lab fault isolate n2", "node n2", "node-down", "meshctl lab fault heal"),
    ("firewall",
     "meshctl lab exec n3 -- nft 'table ip f { chain i { type filter hook input priority 0; udp dport 4789 drop; }; }'",
     "node n3", "network-path", "meshctl lab exec n3 -- nft delete table ip f"),
    ("external",
     "meshctl lab exec client -- nft 'table ip f { chain i { type filter hook input priority 0; tcp dport 9000 reject with tcp reset; }; }'",
     "edge shop_worker -> 192.0.2.200:9000", "requests-failing", "meshctl lab exec client -- nft delete table ip f"),
    ("gateway",
     "meshctl service update -q --publish-add shop.example.com:80/http shop_proxy; meshctl node update --label-add edge=yes n2
      meshctl swarm update --gateway-constraint node.labels.edge==yes; meshctl node update --label-rm edge n2",
     "cluster", "route", "meshctl swarm update --gateway-constraint ''; meshctl service update -q --publish-rm shop.example.com/http shop_proxy"),
    ("certificate",
     "meshctl swarm update --acme-email a@example.com --acme-directory https://192.0.2.200:1/
      meshctl service create -q --name site -p shop.test:80/https mesh/whoami:1",
     "certificate shop.test", "certificate", "meshctl service rm site"),
    ("label", "meshctl node update --label-rm data n3", "service shop_db", "rollout", "meshctl node update --label-add data=yes n3"),
];

#[rustfmt::skip]
const FAULTS_OF_SERVICES: [Fault; 9] = [
    ("no-database", "meshctl service scale -d shop_db=0", "service shop_db", "requests-failing", "meshctl service scale shop_db=1"),
    ("table", "meshctl exec shop_db.1 psql -U postgres -c 'ALTER TABLE orders RENAME TO old'",
     "service shop_app", "requests-failing", "meshctl exec shop_db.1 psql -U postgres -c 'ALTER TABLE old RENAME TO orders'"),
    ("policy", "meshctl service update -q --allow-from-add web shop_orders",
     "edge shop_app -> shop_orders:50051", "connections-denied", "meshctl service update -q --confirm-opening --label-rm mesh.allow shop_orders"),
    ("image", "meshctl service update -d --no-resolve-image --image 192.0.2.200:1/missing shop_web", "service shop_web", "rollout", REDEPLOY),
    ("release", "meshctl service update -d --update-failure-action rollback --args false shop_app",
     "service shop_app", "rollout", "meshctl service update -q shop_app"),
    ("memory", "meshctl service update -d --reserve-memory 1000G shop_orders", "service shop_orders", "rollout", REDEPLOY),
    ("crash-loop", "meshctl service update -d --update-failure-action continue --update-parallelism 0 --args false shop_worker",
     "service shop_worker", "service-unhealthy", REDEPLOY),
    ("migration", "meshctl service update -d --args false shop_migrate", "service shop_migrate", "job-failed", REDEPLOY),
    ("nightly",
     "meshctl service create -q --name nightly --schedule @yearly shop/app:1 false; ! meshctl service run nightly",
     "service nightly", "job-failed", "meshctl service update -q --args true nightly; meshctl service run nightly"),
];

/// Deploys the shop on three managers, with the database on n3.
fn shop(name: &str) -> Shop {
    let options = ["--nodes", "3", "--managers", "3"];
    let lab = Lab::with_env(name, &options, &[("MESHD_TLS_ADDR", "0.0.0.0")]);
    let shop = Shop::with_database_on(lab, 3, RECIPES);
    // Until the database has started, the connections of the other services fail.
    wait(&shop.lab, "the shop to be well", || {
        shop.lab.ctl(&["status"]).code == 0
    });
    thread::sleep(STARTUP_FAILURE_EXPIRY);
    shop
}

fn subject(problem: &Value) -> String {
    let [kind, name] = ["Kind", "Name"].map(|key| problem["Subject"][key].as_str().unwrap());
    format!("{kind} {name}").trim().to_owned()
}

/// Runs `work` while one client places orders.
fn with_client(shop: &Shop, work: impl FnOnce()) {
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let _guard = StopOnDrop(&ended);
        scope.spawn(|| shop.order(0, &ended));
        work();
    });
}

fn wait(lab: &Lab, what: &str, mut condition: impl FnMut() -> bool) {
    let mut shown = Instant::now();
    lab.wait_up_to(NOTIFICATION_TIMEOUT, what, || {
        thread::sleep(POLL_INTERVAL);
        if shown.elapsed() > Duration::from_mins(1) {
            println!("waiting for {what}:\n{}", lab.ctl(&["status"]).stdout);
            shown = Instant::now();
        }
        condition().then_some(())
    });
}

fn check_faults(name: &str, faults: &[Fault]) {
    let shop = shop(name);
    let (lab, only) = (&shop.lab, std::env::var("MESH_FAULTS").ok());
    let (receiver, viewer) = (Receiver::start(lab), Viewer::start(lab));
    let selected = faults.iter().filter(|it| {
        only.as_ref()
            .is_none_or(|only| only.split(',').any(|name| name == it.0))
    });
    with_client(&shop, || {
        for (name, cause, expected, kind, repair) in selected {
            let begun = Instant::now();
            shop.run(cause);
            let is_first = || {
                problems(lab, 1)
                    .first()
                    .is_some_and(|it| subject(it) == *expected && it["Kind"] == *kind)
            };
            wait(lab, &format!("{name} to be the first problem"), is_first);
            let start = format!(": {expected}: ");
            wait(lab, &format!("the message about {name}"), || {
                receiver.has(&[&start])
            });
            println!(
                "{name}: notified after {:?}\n{}",
                begun.elapsed(),
                lab.ctl(&["status"]).stdout
            );
            viewer.check(&format!("fault-{name}"), "", &["Needs attention", expected]);
            wait(lab, "the dashboard to agree", || {
                is_first() && viewer.first_problem_name() == *expected
            });
            shop.run(&if *repair == REDEPLOY {
                format!("{DEPLOY} {RECIPES} shop")
            } else {
                (*repair).to_owned()
            });
            wait(lab, &format!("the end of {name}"), || {
                receiver.has(&["ENDED", &start]) && problems(lab, 1).is_empty()
            });
            println!("{name}: {:#?}", receiver.take());
        }
    });
}

#[test]
#[ignore = "needs Chromium"]
fn faults_of_machines_are_named_and_notified() {
    check_faults("machines", &FAULTS_OF_MACHINES);
}

#[test]
#[ignore = "needs Chromium"]
fn faults_of_services_are_named_and_notified() {
    check_faults("services", &FAULTS_OF_SERVICES);
}

#[test]
#[ignore = "slow"]
fn ordinary_operations_send_no_notification() {
    let shop = shop("calm");
    let (lab, receiver) = (&shop.lab, Receiver::start(&shop.lab));
    lab.must("service create -q --name report --schedule @yearly shop/app:1 sleep 5");
    lab.ctl(&[
        "service",
        "create",
        "-q",
        "--name",
        "tick",
        "--schedule",
        "* * * * *",
        "shop/app:1",
        "true",
    ])
    .ok();
    let (begun, mut rounds) = (Instant::now(), 0);
    with_client(&shop, || {
        while begun.elapsed() < Duration::from_mins(count(5, 30) as u64) {
            shop.run(&format!("RELEASE={} {DEPLOY} {RECIPES} shop", 2 + rounds % 2));
            shop.run("meshctl service scale shop_app=5 shop_worker=1; meshctl service run report");
            shop.run("meshctl service update -q --force shop_db; meshctl service scale shop_app=2");
            // `status` may still show the database's restart, and then exits with 1. Only a notification is a failure.
            let status = lab
                .ctl(&["status", "--format", "{{.Cluster.Leader}} {{json .Problems}}"])
                .stdout;
            println!("{status}");
            let (leader, _) = status.split_once(' ').unwrap();
            lab.fault(&["kill", leader]);
            thread::sleep(LEADER_OUTAGE);
            lab.fault(&["start", leader]);
            wait(lab, "the cluster to be well", || lab.ctl(&["status"]).code == 0);
            assert_eq!(receiver.take(), [""; 0]);
            rounds += 1;
        }
        thread::sleep(SILENCE_PERIOD);
    });
    println!("{rounds} rounds in {:?}", begun.elapsed());
    assert_eq!(receiver.take(), [""; 0]);
}

/// Returns the shop's services that `doctor` expects to stay down if `node` is lost.
fn predicted(lab: &Lab, node: &str) -> BTreeSet<String> {
    let status: Value = serde_json::from_str(&lab.must("doctor --format json")).unwrap();
    let advice = status["Problems"].as_array().unwrap().iter();
    let advice = advice.filter(|it| it["Kind"] == "node-loss" && it["Subject"]["Name"] == node);
    let effects = advice.flat_map(|it| it["Consequences"].as_array().unwrap());
    effects
        .filter(|it| it["Kind"] == "service-unhealthy")
        .map(subject)
        .collect()
}

#[test]
#[ignore = "slow"]
fn loss_of_each_node_breaks_what_doctor_predicts() {
    let shop = shop("loss");
    let lab = &shop.lab;
    lab.must("service create -q --name pinned --constraint node.hostname==n2 mesh/whoami:1");
    for (node, observer, expected) in [
        ("n1", 2, &[][..]),
        ("n2", 1, &["service pinned"]),
        ("n3", 1, &["service shop_db"]),
    ] {
        wait(lab, "the cluster to be well", || lab.ctl(&["doctor"]).code == 0);
        println!("{}", lab.must("doctor"));
        let predicted = predicted(lab, node);
        assert_eq!(Vec::from_iter(&predicted), expected);
        lab.fault(&["crash", node]);
        let is_as_predicted = || {
            let listed = lab.ctl_on(
                observer,
                &["service", "ls", "--format", "{{.Name}} {{.Mode}} {{.Replicas}}"],
            );
            let replicated = listed
                .stdout
                .lines()
                .filter(|it| !it.contains("job"))
                .filter_map(|it| it.split_once(" replicated "));
            let short = replicated
                .filter(|(_, count)| count.split_once('/').is_some_and(|(up, wanted)| up != wanted));
            let is_down = lab.ctl_on(observer, &["node", "ls"]).stdout.contains("Down");
            is_down
                && listed.code == 0
                && short
                    .map(|(name, _)| format!("service {name}"))
                    .collect::<BTreeSet<_>>()
                    == predicted
        };
        wait(lab, &format!("only {predicted:?} to stay down"), is_as_predicted);
        thread::sleep(STABLE_PERIOD);
        assert!(is_as_predicted(), "{}", lab.ctl_on(observer, &["status"]).stdout);
        lab.fault(&["start", node]);
        wait(lab, "the node to return", || lab.ctl(&["status"]).code == 0);
        lab.must("service rebalance -q shop_app");
    }
}
