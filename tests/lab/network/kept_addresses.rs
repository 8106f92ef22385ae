//! Tests connections to the IP address of an unavailable task, which has stopped or whose node is down. Such
//! connections must reach another task of the same service.

use std::io::ErrorKind;
use std::net::SocketAddrV4;

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, RunningTask};
use crate::support::tasks::address;
use crate::support::traffic::whoami;

#[test]
fn connection_to_unavailable_task_is_redirected_to_healthy_replica() {
    let lab = Lab::up("kept", 2);
    lab.must("network create -d overlay app");
    // The tasks of `db` have a local volume, so they are not rescheduled while their node is down.
    lab.must(
        "service create --name db --network app --replicas 2 --endpoint-mode dnsrr --label mesh.keep-address=on \
         --mount type=volume,source=data,target=/data mesh/whoami:1",
    );
    lab.must("service create --name client --network app --constraint node.role==manager mesh/whoami:1");
    let client = lab.running("client").remove(0);
    let [near, far] = [1, 2].map(|node| {
        lab.running("db")
            .into_iter()
            .find(|task| task.node == node)
            .unwrap()
    });
    let to = SocketAddrV4::new(address(&far), 80);
    let answer = |from: &RunningTask| {
        lab.wait_converged();
        let answer = lab.inside_task(1, &from.id, || whoami(to));
        answer
            .map(|answer| answer["task"].clone())
            .map_err(|error| error.kind())
    };

    lab.fault(&["isolate", "n2"]);
    lab.wait_node_status(2, "down");
    assert_eq!(
        (answer(&client), answer(&near)),
        (Ok(near.id.clone()), Err(ErrorKind::ConnectionRefused))
    );
    assert_eq!(
        lab.inside_task(1, &client.id, || addresses("db")),
        [address(&near)]
    );

    lab.fault(&["heal"]);
    lab.wait_node_status(2, "ready");
    // Wait until connections reach the task on node n2 again. The manager may report n2 as ready before node n1 has
    // noticed that n2 is reachable.
    lab.wait("the address to reach its original task again", || {
        (answer(&client) == Ok(far.id.clone())).then_some(())
    });
    assert_eq!(answer(&near), Ok(far.id.clone()));

    lab.must("service scale db=0");
    assert_eq!(answer(&client), Err(ErrorKind::ConnectionRefused));
    lab.fault(&["term", "n1"]);
    lab.fault(&["start", "n1"]);
    lab.wait_state(1, "active");
    lab.must("service scale db=1");
    let next = lab.running("db").remove(0);
    assert_eq!(answer(&client), Ok(next.id.clone()));
    assert_eq!(
        lab.inside_task(1, &client.id, || addresses("tasks.db")),
        [address(&next)]
    );

    lab.must("service rm db");
    lab.wait("the address to become unreachable", || {
        (answer(&client) == Err(ErrorKind::HostUnreachable)).then_some(())
    });
}
