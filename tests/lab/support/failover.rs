//! Loses the node of the example stack's database under load, and continues from the standby.

use std::thread;
use std::time::Duration;

use jiff::Timestamp;

use crate::support::harness::Lab;
use crate::support::orders::Orders;

const TIMEOUT: Duration = Duration::from_mins(3);

/// Keeps a standby of the database on whichever of n1 and n3 does not run it.
pub fn keep_standby(lab: &Lab) {
    lab.must("node update --label-add data=yes n3");
    lab.must("swarm update --standby 10s");
}

/// Returns the moment of the database's standby on n1.
fn standby_moment(lab: &Lab) -> Option<Timestamp> {
    let listed = lab.read(1, "/mesh/v1/volumes")?;
    let mut copies = listed["Volumes"].as_array()?.iter();
    let standby =
        copies.find(|it| it["Name"] == "shop_data" && it["Node"] == "n1" && it["Status"] == "standby")?;
    standby["StaleSince"].as_str()?.parse().ok()
}

/// Moves the database to n3, cuts that node's power and fails over to n1. Only the orders that were confirmed after the
/// standby's moment may be lost.
pub fn run(orders: &Orders) {
    let lab = &orders.shop.lab;
    orders.shop.run("timeout 300 meshctl volume move shop_data n3");
    orders.wait_recovered();
    let protected = orders.confirmed();
    let protected_at = Timestamp::now();
    lab.wait_up_to(TIMEOUT, "a newer standby", || {
        thread::sleep(Duration::from_secs(1));
        standby_moment(lab).filter(|at| *at > protected_at)
    });
    lab.fault(&["crash", "n3"]);
    lab.wait_up_to(TIMEOUT, "status to advise a failover", || {
        thread::sleep(Duration::from_secs(1));
        let status = lab.ctl(&["status"]).stdout;
        status.contains("meshctl node failover n3").then_some(())
    });
    let exposed = orders.confirmed();
    orders.shop.run("timeout 300 meshctl node failover --force n3");
    lab.fault(&["start", "n3"]);
    orders.assert_stored_once(&protected);
    println!("the failover gave up {} orders", orders.give_up_lost(&exposed));
}
