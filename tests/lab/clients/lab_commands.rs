//! Tests `meshctl lab add` and `meshctl lab fault wipe`.

use crate::support::harness::Lab;
use crate::support::nodes::managers_ready;

#[test]
#[ignore = "slow"]
fn lab_node_can_be_added_but_cannot_be_wiped_while_running() {
    let lab = Lab::up("verbs", 1);
    assert_eq!(lab.lab(&["add"]).ok(), "n2\n");
    lab.wait_state(2, "active");

    let refused = lab.lab(&["fault", "wipe", "n2"]);
    assert_eq!(refused.code, 1);
    assert_eq!(
        refused.stderr.trim(),
        "cannot wipe n2 while it is running; crash it first with `meshctl lab fault crash n2`"
    );
    lab.fault(&["crash", "n2"]);
    lab.fault(&["start", "n2"]);
    lab.wait_state(2, "active");
    lab.fault(&["crash", "n2"]);
    lab.fault(&["wipe", "n2"]);
    lab.fault(&["start", "n2"]);
    lab.wait_state(2, "inactive");

    assert_eq!(lab.lab(&["add", "--manager"]).ok(), "n3\n");
    let nodes = lab.cluster("/nodes");
    let managers = nodes
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["ManagerStatus"]["Addr"].is_string());
    assert_eq!(managers.count(), 2);
    lab.wait("n1 to be reachable and see a leader", || {
        managers_ready(&lab, 1).then_some(())
    });
}
