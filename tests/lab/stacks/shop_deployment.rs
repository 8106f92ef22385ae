//! Deploys the example stack, a web shop, with the commands from the documentation. Places orders through every node
//! during updates, a node drain and the enforcement of a learned network policy.

use std::thread;
use std::time::{Duration, Instant};

use crate::support::harness::{Lab, count};
use crate::support::shop::{NODES, ROLLOUT_TIMEOUT, Shop, deployment, documented_commands};

#[test]
#[ignore = "slow"]
fn example_stack_loses_no_orders_during_updates_and_drain() {
    let commands = documented_commands();
    let swap_client = |command: &String| match command.split_once("docker stack") {
        Some((before, after)) => format!("{before}meshctl stack{after}"),
        // Unlike meshctl, Docker's CLI does not wait by default, and has only one dialect.
        None => command
            .replace(" --dialect swarm", "")
            .replace("meshctl stack", "docker stack")
            .replace("deploy", "deploy --detach=false"),
    };
    let swapped = commands.iter().map(swap_client).collect();
    for commands in &[commands, swapped][..count(1, 2)] {
        check_no_order_lost(commands);
    }
}

fn check_no_order_lost(commands: &[String]) {
    let (shop, update) = (
        Shop::open(Lab::up("stack", NODES), &commands[deployment(commands)]),
        deployment(commands).end,
    );
    let begun = Instant::now();
    let loads = shop.under_load(|| {
        for release in ["2", "3"] {
            shop.run(&commands[update].replace("RELEASE=2", &format!("RELEASE={release}")));
            shop.wait_released(release);
        }
        shop.drain(2);
        shop.enforce_learned_policy();
        // Replace the application's tasks, to check that the learned policy also allows new connections.
        shop.lab.must("service update -q --force shop_app");
        let minimum_load = Duration::from_secs(count(30, 90) as u64);
        thread::sleep(minimum_load.saturating_sub(begun.elapsed()));
    });
    shop.assert_stored(&loads);
    let all = shop.query_database("SELECT count(*) FROM orders");
    shop.lab
        .wait_up_to(ROLLOUT_TIMEOUT, "the webhook to receive every order", || {
            (shop.notified.lock().unwrap().len() as u64 == all).then_some(())
        });
    shop.assert_only_used_pairs_connect();
    for command in &commands[update + 1..] {
        shop.run(command);
    }
}
