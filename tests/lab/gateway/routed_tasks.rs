//! Tests the packet path between the gateways and the tasks of routed services.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::process::Command;

use crate::support::dns_client::addresses;
use crate::support::harness::{Lab, RunningTask};
use crate::support::traffic::{get, whoami, whoami_udp};
use crate::support::wire::capture;

fn output(script: &str) -> String {
    String::from_utf8(Command::new("sh").args(["-c", script]).output().unwrap().stdout).unwrap()
}

/// Returns port 80 at the current namespace's address in the gateway network.
fn own_address() -> Option<SocketAddrV4> {
    let address = output("ip -br -4 address show gateway0");
    Some(SocketAddrV4::new(
        address
            .split_whitespace()
            .nth(2)?
            .split('/')
            .next()?
            .parse()
            .ok()?,
        80,
    ))
}

fn inside<T: Send>(lab: &Lab, task: &RunningTask, work: impl FnOnce() -> T + Send) -> T {
    lab.inside_task(task.node, &task.id, work)
}

fn in_gateway<T: Send>(lab: &Lab, work: impl FnOnce() -> T + Send) -> T {
    lab.inside_task(1, "mesh-gateway", work)
}

fn is_refused(to: SocketAddrV4) -> bool {
    whoami(to).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[test]
fn routed_tasks_are_isolated_and_encrypted() {
    let lab = Lab::with("netroute", &["--nodes", "2", "--encryption", "off"]);
    lab.must("swarm update --policy deny");
    lab.must("network create -d overlay --internal -o encrypted safe");
    let networks = lab.must("network ls -q");
    let create = |name: &str, options: &str| {
        lab.must(&format!(
            "service create --name {name} --constraint node.hostname==n2 {options} mesh/whoami:1"
        ));
        lab.running(name).remove(0)
    };
    let shop = create("shop", "--label mesh.allow=* --label mesh.policy=audit");
    let setup = || {
        inside(&lab, &shop, || {
            output("(ip -br -4 address; ip route; ip rule) | grep -v gateway0")
        })
    };
    let before = setup();
    lab.must("service update --label-add mesh.http=shop.test:80 shop");
    let bank = create("bank", "--network safe --label mesh.http=bank.test:80");
    lab.wait_converged();
    assert_eq!((setup(), lab.must("network ls -q")), (before, networks));
    assert_eq!(bank.value["NetworksAttachments"].as_array().unwrap().len(), 1);

    let [to_shop, to_bank] = [&shop, &bank].map(|task| inside(&lab, task, own_address).unwrap());
    let source = in_gateway(&lab, own_address).unwrap();
    let _listener = in_gateway(&lab, || TcpListener::bind(source)).unwrap();
    for (task, own, other, name) in [
        (&shop, to_shop, to_bank, "bank"),
        (&bank, to_bank, to_shop, "shop"),
    ] {
        let reply = lab.wait("the gateway to reach the task", || {
            in_gateway(&lab, || whoami(own)).ok()
        });
        assert!(
            reply["task"] == task.id && reply["client"].starts_with("10.255.192."),
            "{reply:?}"
        );
        in_gateway(&lab, || whoami_udp(own)).unwrap_err();
        assert!(inside(&lab, task, || is_refused(other)
            && is_refused(source)
            && addresses(name).is_empty()));
        let request = || drop(in_gateway(&lab, || get(own, "/confidential")).unwrap());
        let plaintext = capture(&lab, &[1], |packet| packet.contains("/confidential"), request);
        assert_eq!(plaintext.is_empty(), own == to_bank);
    }
    let outside = || {
        whoami(SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 11), 80))
            .unwrap_err()
            .kind()
    };
    assert_eq!(
        [in_gateway(&lab, outside), inside(&lab, &bank, outside)],
        [ErrorKind::NetworkUnreachable; 2]
    );

    for node in ["192.0.2.11", "192.0.2.12"] {
        let own_url = || output(&format!("curl -sm 5 --noproxy '*' -H 'Host: shop.test' {node}"));
        lab.wait("the task to reach its own URL", || {
            inside(&lab, &shop, own_url).contains(&shop.id).then_some(())
        });
    }

    lab.must("service update --label-rm mesh.http shop");
    lab.wait_converged();
    lab.wait("the idle task to refuse the gateway", || {
        in_gateway(&lab, || is_refused(to_shop)).then_some(())
    });
    lab.must("service rm bank");
    let exists = || {
        lab.lab(&["exec", "n1", "--", "test", "-e", "/run/mesh/netns/mesh-gateway"])
            .code
            == 0
    };
    lab.wait("the gateway's namespace to be removed", || {
        (!exists()).then_some(())
    });
}
