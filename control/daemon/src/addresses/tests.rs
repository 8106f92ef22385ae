//! Tests of the selection of a node's addresses.

use mesh_dataplane::netlink::{Link, LinkKind};

use super::*;

/// Builds a host from entries of the form `INTERFACE=ADDRESS`. Interfaces named `eth*` and `lo` have no link kind, like
/// real NICs and the real loopback device.
fn host(entries: &str) -> Vec<LocalAddress> {
    let local = |entry: &str| {
        let (name, address) = entry.split_once('=').unwrap();
        let kind = if name.starts_with("eth") || name == "lo" {
            ""
        } else {
            "virtual"
        };
        let link = Link {
            index: 1,
            name: name.to_owned(),
            kind: LinkKind::Other(kind.to_owned()),
            mac: None,
            is_raw_ip: false,
            mtu: 1500,
            up: true,
            carrier: true,
            controller: None,
            peer: None,
            peer_netns: None,
            operational: true,
        };
        LocalAddress::new(&link, ipnet::IpNet::new(address.parse().unwrap(), 24).unwrap())
    };
    std::iter::once("lo=127.0.0.1")
        .chain(entries.split_whitespace())
        .map(local)
        .collect()
}

const NONE: RequestedAddresses<'_> = RequestedAddresses {
    listen: None,
    advertise: None,
    data_path: None,
};

fn advertise(text: &str) -> RequestedAddresses<'_> {
    RequestedAddresses {
        advertise: Some(text),
        ..NONE
    }
}

fn resolve(requested: RequestedAddresses<'_>, uplinks: &[&str]) -> Result<Addresses, String> {
    let uplinks: Vec<String> = uplinks.iter().map(|name| (*name).to_owned()).collect();
    let addresses = &host("eth0=192.0.2.11 eth1=198.51.100.4 eth1=198.51.100.5");
    Addresses::resolve(
        requested,
        NONE,
        Host {
            addresses,
            uplinks: &uplinks,
            route_source: None,
        },
    )
    .map_err(|error| error.to_string())
}

fn init(request: RequestedAddresses<'_>, flags: RequestedAddresses<'_>, entries: &str) -> Addresses {
    Addresses::resolve(
        request,
        flags,
        Host {
            addresses: &host(entries),
            ..Host::default()
        },
    )
    .unwrap()
}

/// Formats the listen, advertise and data path addresses.
fn show(it: &Addresses) -> String {
    format!(
        "{} {}:{} {}",
        it.listen, it.advertise, it.advertise_port, it.data_path
    )
}

#[test]
fn explicit_addresses_override_defaults() {
    let requested = RequestedAddresses {
        listen: Some(":2400"),
        advertise: Some("192.0.2.99:2500"),
        data_path: Some("eth0"),
    };
    let settled = resolve(requested, &[]).unwrap();
    assert_eq!(settled.listen.to_string(), "0.0.0.0:2400");
    assert_eq!(
        (settled.advertise.to_string().as_str(), settled.advertise_port),
        ("192.0.2.99", 2500)
    );
    assert_eq!(settled.data_path.to_string(), "192.0.2.11");
}

#[test]
fn advertise_address_is_detected_only_if_there_is_one_candidate() {
    assert_eq!(
        resolve(RequestedAddresses::default(), &["eth0"])
            .unwrap()
            .advertise
            .to_string(),
        "192.0.2.11"
    );
    let error = resolve(RequestedAddresses::default(), &[]).unwrap_err();
    assert!(
        error.contains("multiple addresses (192.0.2.11 on interface eth0"),
        "{error}"
    );
    assert!(
        resolve(RequestedAddresses::default(), &["eth9"])
            .unwrap_err()
            .contains("--advertise-addr")
    );
}

#[test]
fn error_for_invalid_address_includes_field_name() {
    for text in [
        "0.0.0.0",
        "224.0.0.1",
        "::1",
        "eth1",
        "eth9",
        "192.0.2.11:0",
        "",
        "300.1.1.1",
    ] {
        let error = resolve(
            RequestedAddresses {
                advertise: Some(text),
                ..RequestedAddresses::default()
            },
            &[],
        )
        .unwrap_err();
        assert!(error.starts_with("invalid AdvertiseAddr"), "{text:?}: {error}");
    }
    let error = resolve(
        RequestedAddresses {
            listen: Some("x:y"),
            ..RequestedAddresses::default()
        },
        &["eth0"],
    )
    .unwrap_err();
    assert!(error.starts_with("invalid ListenAddr"), "{error}");
}

#[test]
fn manager_address_is_validated_and_port_defaults_to_2377() {
    for (text, addr) in [
        ("192.0.2.11", "192.0.2.11:2377"),
        ("192.0.2.11:99", "192.0.2.11:99"),
        ("n1.example", "n1.example:2377"),
        ("n1:2400", "n1:2400"),
        ("::1", "[::1]:2377"),
        ("[2001:db8::1]", "[2001:db8::1]:2377"),
    ] {
        assert_eq!(remote(text).unwrap(), addr);
    }
    for text in [
        "",
        ":",
        "n1:",
        "n1:0",
        "n1:99999",
        "1.2.3",
        "a b",
        "http://n1",
        "192.0.2.11:0",
    ] {
        assert!(remote(text).is_err(), "{text}");
    }
}

#[test]
fn detection_prefers_nics_and_skips_docker_bridges() {
    let docker = "docker0=172.17.0.1 docker_gwbridge=172.18.0.1 br-0123456789ab=172.19.0.1";
    for others in [
        "virbr0=192.168.122.1 tailscale0=100.64.0.1 eth0=192.0.2.11 eth1=169.254.1.1 lo=203.0.113.1",
        "bond0=192.0.2.11",
        "br-lan=192.0.2.11",
    ] {
        let addresses = init(NONE, NONE, &format!("{docker} {others}"));
        assert_eq!(
            show(&addresses),
            "0.0.0.0:2377 192.0.2.11:2377 192.0.2.11",
            "{others}"
        );
    }
    let detect = |entries| {
        Host {
            addresses: &host(entries),
            ..Host::default()
        }
        .detect()
    };
    assert!(matches!(detect(docker), Err(DaemonError::NoAddress)));
    assert!(matches!(
        detect("br0=192.0.2.11 wg0=10.9.0.1"),
        Err(DaemonError::ManyAddresses { .. })
    ));
}

#[test]
fn joining_node_advertises_source_of_route_to_manager() {
    let (addresses, routed) = (&host("eth0=192.0.2.11 wg0=10.9.0.2"), IpAddr::from([10, 9, 0, 2]));
    assert_eq!(
        Host {
            addresses,
            uplinks: &[],
            route_source: Some(routed)
        }
        .detect()
        .unwrap(),
        routed
    );
}

#[test]
fn data_path_uses_nic_when_advertising_nat_or_loopback_address() {
    for (text, expected) in [
        ("203.0.113.9", "203.0.113.9:2377"),
        ("127.0.0.1", "127.0.0.1:2377"),
    ] {
        let addresses = init(advertise(text), NONE, "docker0=172.17.0.1 eth0=192.0.2.11");
        assert_eq!(show(&addresses), format!("0.0.0.0:2377 {expected} 192.0.2.11"));
        let moved = addresses.follow(&host("eth0=192.0.2.99"));
        assert_eq!(show(&moved), format!("0.0.0.0:2377 {expected} 192.0.2.99"));
    }
}

#[test]
fn node_addresses_update_when_interface_addresses_change() {
    let request = RequestedAddresses {
        listen: Some("192.0.2.11:2400"),
        data_path: Some("eth1"),
        ..NONE
    };
    let mut addresses = init(request, NONE, "eth0=192.0.2.11 eth1=10.0.0.1");
    for (entries, own, data_path) in [
        (
            "eth0=192.0.2.12 eth0=192.0.2.11 eth1=10.0.0.1",
            "192.0.2.11",
            "10.0.0.1",
        ),
        ("eth0=169.254.0.9 eth2=10.1.0.1", "192.0.2.11", "10.0.0.1"),
        (
            "eth0=192.0.2.12 eth0=192.0.2.13 eth1=10.0.0.2",
            "192.0.2.11",
            "10.0.0.2",
        ),
        ("eth0=192.0.2.12 eth1=10.0.0.2", "192.0.2.12", "10.0.0.2"),
        (
            "eth0=192.0.2.12 eth0=192.0.2.11 eth1=10.0.0.2",
            "192.0.2.11",
            "10.0.0.2",
        ),
    ] {
        addresses = addresses.follow(&host(entries));
        assert_eq!(
            show(&addresses),
            format!("{own}:2400 {own}:2400 {data_path}"),
            "{entries}"
        );
    }
}

#[test]
fn lost_address_is_replaced_from_its_subnet_on_another_interface() {
    for (entries, expected) in [
        ("br0=192.0.2.12 eth1=10.0.0.1", "192.0.2.12"),
        ("br0=192.0.2.12 eth0=10.0.0.1", "10.0.0.1"),
        ("br0=192.0.2.12 br1=192.0.2.13", "192.0.2.11"),
    ] {
        let moved = init(advertise("192.0.2.11"), NONE, "eth0=192.0.2.11").follow(&host(entries));
        assert_eq!(
            show(&moved),
            format!("0.0.0.0:2377 {expected}:2377 {expected}"),
            "{entries}"
        );
    }
    let behind_nat = init(advertise("192.0.2.99"), NONE, "eth0=192.0.2.11");
    assert_eq!(show(&behind_nat), "0.0.0.0:2377 192.0.2.99:2377 192.0.2.11");
}

#[test]
fn only_lost_detected_address_follows_route_to_managers() {
    for (request, entries, expected) in [
        (NONE, "eth1=10.0.0.1", "10.0.0.1"),
        (NONE, "eth0=192.0.2.12 eth1=10.0.0.1", "192.0.2.12"),
        (NONE, "br0=192.0.2.11 eth1=10.0.0.1", "192.0.2.11"),
        (NONE, "docker0=10.0.0.1", "192.0.2.11"),
        (advertise("eth0"), "eth1=10.0.0.1", "192.0.2.11"),
    ] {
        let moved =
            init(request, NONE, "eth0=192.0.2.11").follow_route(Some([10, 0, 0, 1].into()), &host(entries));
        assert_eq!(
            show(&moved),
            format!("0.0.0.0:2377 {expected}:2377 {expected}"),
            "{entries}"
        );
    }
}

#[test]
fn changed_address_flag_applies_on_restart() {
    let entries = "eth0=192.0.2.11 eth1=10.0.0.1";
    let mut addresses = init(advertise("eth1"), advertise("eth0"), entries);
    let all = RequestedAddresses {
        listen: Some(":2400"),
        data_path: Some("eth1"),
        ..advertise("192.0.2.11")
    };
    for (flags, expected) in [
        (advertise("eth0"), "0.0.0.0:2377 10.0.0.1:2377 10.0.0.1"),
        (advertise("192.0.2.11"), "0.0.0.0:2377 192.0.2.11:2377 192.0.2.11"),
        (all, "0.0.0.0:2400 192.0.2.11:2400 10.0.0.1"),
        (NONE, "0.0.0.0:2377 192.0.2.11:2377 192.0.2.11"),
    ] {
        addresses = addresses.change(NONE, flags, &host(entries)).unwrap();
        assert_eq!(show(&addresses), expected, "{flags:?}");
    }
}

#[test]
fn restart_prefers_new_interface_address_over_stale_flag() {
    let flags = RequestedAddresses {
        data_path: Some("192.0.2.11"),
        ..advertise("192.0.2.11")
    };
    let restarted = init(NONE, flags, "eth0=192.0.2.11").change(NONE, flags, &host("eth0=192.0.2.99"));
    assert_eq!(
        show(&restarted.unwrap()),
        "0.0.0.0:2377 192.0.2.99:2377 192.0.2.99"
    );
}

#[test]
fn unusable_listen_or_data_path_address_is_refused() {
    let data_path = |text| RequestedAddresses {
        data_path: Some(text),
        ..NONE
    };
    for (flags, expected) in [
        (
            RequestedAddresses {
                listen: Some("192.0.2.99"),
                ..NONE
            },
            "no interface of this host",
        ),
        (data_path("192.0.2.99"), "no interface of this host"),
        (data_path("192.0.2.11:4790"), "--data-path-port"),
        (data_path("lo"), "loopback"),
    ] {
        let changed = init(NONE, NONE, "eth0=192.0.2.11").change(NONE, flags, &host("eth0=192.0.2.11"));
        assert!(changed.unwrap_err().to_string().contains(expected), "{flags:?}");
    }
}

#[test]
fn data_path_needs_address_and_carrier() {
    let mut machine = host("eth0=192.0.2.11 eth1=10.0.0.1");
    let request = RequestedAddresses {
        data_path: Some("eth1"),
        ..advertise("eth0")
    };
    let addresses = init(request, NONE, "eth0=192.0.2.11 eth1=10.0.0.1");
    assert!(addresses.has_data_path(&machine) && !addresses.has_data_path(&host("eth0=192.0.2.11")));
    machine[2].has_carrier = false;
    assert!(!addresses.has_data_path(&machine));
}

#[test]
fn ipv6_only_node_uses_stable_address() {
    let mut addresses = host("docker0=172.17.0.1 eth0=2001:db8::bad eth0=2001:db8::1");
    addresses[2].rank = Rank::Excluded;
    let machine = Host {
        addresses: &addresses,
        uplinks: &[],
        route_source: Some(addresses[2].address),
    };
    let joined = Addresses::resolve(NONE, NONE, machine).unwrap();
    assert_eq!([joined.advertise, joined.data_path], [addresses[3].address; 2]);
    let moved = joined.follow(&host("eth0=192.0.2.11 eth0=2001:db8:1::1 eth0=fd00::1"));
    assert_eq!(moved.data_path.to_string(), "2001:db8:1::1");
}

#[test]
fn dual_stack_node_stays_on_ipv4() {
    for request in [NONE, advertise("eth0")] {
        let addresses =
            init(request, NONE, "eth0=2001:db8::1 eth0=192.0.2.11").follow(&host("eth0=2001:db8::1"));
        assert_eq!(show(&addresses), "0.0.0.0:2377 192.0.2.11:2377 192.0.2.11");
    }
}

#[test]
fn tunnel_candidates_omit_host_local_addresses() {
    let entries =
        "wg0=10.9.0.1 docker0=172.17.0.1 virbr0=192.168.122.1 eth0=fe80::1 eth0=2001:db8::1 eth0=192.0.2.11";
    let listed = |request| {
        format!(
            "{:?}",
            init(request, NONE, entries).tunnel_candidates(&host(entries))
        )
    };
    assert_eq!(listed(NONE), "[192.0.2.11, 10.9.0.1, 2001:db8::1]");
    assert_eq!(
        listed(RequestedAddresses {
            data_path: Some("wg0"),
            ..NONE
        }),
        "[10.9.0.1]"
    );
}
