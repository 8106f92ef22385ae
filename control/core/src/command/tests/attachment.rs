//! Tests for attaching standalone containers to networks.

use super::*;

fn in_network(network: &str) -> AttachContainer {
    AttachContainer {
        name: "mine".into(),
        hostname: None,
        networks: vec![(network.into(), vec!["db".into(), "mine".into()])],
        ports: Vec::new(),
    }
}

#[test]
fn container_can_join_only_attachable_networks_and_gets_requested_aliases() {
    let mut fixture = Fixture::new();
    fixture.network(network_spec("closed")).unwrap();
    let open = fixture
        .network(NetworkSpec {
            attachable: true,
            ..network_spec("open")
        })
        .unwrap();
    let node = NodeId::from_bits(1);
    let mut attach = |wanted| attach_container(&fixture.store, node, wanted, AT, &mut fixture.entropy);
    for (network, kind, suffix) in [
        (
            "closed",
            RefusalKind::FailedPrecondition,
            "desc = network closed not manually attachable",
        ),
        (
            "ingress",
            RefusalKind::FailedPrecondition,
            "desc = network ingress not manually attachable",
        ),
        (&open.to_string()[..5], RefusalKind::NotFound, "not found"),
    ] {
        let refusal = attach(in_network(network)).unwrap_err();
        assert!(
            refusal.kind() == kind && refusal.to_string().ends_with(suffix),
            "{refusal}"
        );
    }
    assert!(
        attach(AttachContainer::default()).is_err(),
        "a request without networks or ports is rejected"
    );
    // A container name that contains a dot is accepted.
    let dotted = AttachContainer {
        name: "my.app".into(),
        ..in_network(&open.to_string())
    };
    attach(dotted).unwrap();
    let networks = vec![("open".into(), vec!["example.com".into()])];
    let refusal = attach(AttachContainer {
        networks,
        ..in_network("open")
    })
    .unwrap_err();
    assert!(refusal.to_string().contains("cannot contain a dot"), "{refusal}");
    let (id, transaction) = attach(in_network("open")).unwrap();
    fixture.apply(&transaction);
    let spec = &fixture.store.service(id).unwrap().spec;
    assert_eq!(
        spec.task.networks,
        [NetworkAttachment {
            network: open,
            aliases: vec!["db".into(), "mine".into()]
        }]
    );
    assert!(
        spec.task
            .placement
            .constraints
            .iter()
            .all(|constraint| constraint.matches(fixture.node(1)))
    );
}

/// Attaches a container on `node` to the network named `open`.
fn attach(fixture: &mut Fixture, node: u128) -> Result<(), Refusal> {
    let node = NodeId::from_bits(node);
    let (_, transaction) =
        attach_container(&fixture.store, node, in_network("open"), AT, &mut fixture.entropy)?;
    fixture.apply(&transaction);
    Ok(())
}

#[test]
fn container_names_are_limited_in_bytes() {
    let mut fixture = Fixture::new();
    fixture
        .network(NetworkSpec {
            attachable: true,
            ..network_spec("open")
        })
        .unwrap();
    let hostname = Some(["a{{", &" ".repeat(250_000), ".Task.Slot}}"].concat());
    let aliases = (0..60)
        .map(|number| format!("a{number:050}.b{number:050}"))
        .collect();
    for (wanted, limit) in [
        (
            AttachContainer {
                hostname,
                ..in_network("open")
            },
            "255 bytes",
        ),
        (
            AttachContainer {
                networks: vec![("open".into(), aliases)],
                ..in_network("open")
            },
            "4096 bytes",
        ),
    ] {
        let refusal = attach_container(
            &fixture.store,
            NodeId::from_bits(1),
            wanted,
            AT,
            &mut fixture.entropy,
        )
        .unwrap_err();
        assert!(refusal.to_string().contains(limit), "{refusal}");
    }
}

#[test]
fn containers_on_one_node_cannot_take_all_ip_addresses_of_network() {
    let mut cluster = crate::testing::VirtualCluster::new(3, 1);
    cluster
        .create_network(NetworkSpec {
            attachable: true,
            ..network_spec("open")
        })
        .unwrap();
    let mut taken = Vec::new();
    for node in [3, 2] {
        let node = NodeId::from_bits(node);
        let count = (0..300).take_while(|count| {
            let wanted = in_network("open");
            let transaction =
                attach_container(&cluster.store, node, wanted, cluster.now, &mut cluster.entropy);
            transaction.is_ok_and(|(_, transaction)| {
                cluster.commit(&transaction).unwrap();
                // Run the simulated cluster only after every tenth container. The cluster allocates IP addresses only
                // while it runs, so some containers have no address yet when the next one is attached. The per-node
                // address limit must also hold in that situation.
                if count % 10 == 0 {
                    cluster.run_for(Duration::from_secs(1));
                }
                true
            })
        });
        taken.push(count.count());
        cluster.run_for(Duration::from_secs(5));
    }
    assert_eq!(taken, [127, 63], "each node gets half of the remaining addresses");
    let refusal = attach_container(
        &cluster.store,
        NodeId::from_bits(2),
        in_network("open"),
        cluster.now,
        &mut cluster.entropy,
    );
    assert_eq!(
        kind_and_message(refusal).1,
        "invalid network open: this node already has 63 containers in the network; the containers of one \
         node may use at most half of the available addresses"
    );
    let mut spec = service_spec("web", 60);
    let open = cluster.store.network_by_name("open").unwrap().id;
    spec.task.networks = vec![NetworkAttachment {
        network: open,
        aliases: Vec::new(),
    }];
    let web = cluster.create_service(spec).unwrap();
    cluster
        .run_until(Duration::from_mins(1), |cluster| cluster.running(web) == 60)
        .unwrap();
}

#[test]
fn node_that_never_stops_removed_containers_cannot_exhaust_network() {
    let mut cluster = crate::testing::VirtualCluster::new(2, 1);
    cluster
        .create_network(NetworkSpec {
            attachable: true,
            ..in_subnet("open", "10.50.0.0/28")
        })
        .unwrap();
    let (node, mut attached) = (NodeId::from_bits(2), Vec::new());
    while let Ok((service, transaction)) = attach_container(
        &cluster.store,
        node,
        in_network("open"),
        cluster.now,
        &mut cluster.entropy,
    ) {
        cluster.commit(&transaction).unwrap();
        attached.push(service);
    }
    cluster.run_for(Duration::from_secs(5));
    // The cluster does not run, so the node reports nothing about the tasks of the removed services.
    for service in attached {
        cluster.remove_service(service).unwrap();
    }
    let attach = |cluster: &mut crate::testing::VirtualCluster| {
        attach_container(
            &cluster.store,
            node,
            in_network("open"),
            cluster.now,
            &mut cluster.entropy,
        )
    };
    assert!(matches!(attach(&mut cluster), Err(Refusal::OverLimit { .. })));
    cluster.run_for(Duration::from_secs(30));
    attach(&mut cluster).unwrap();
}

#[test]
fn attached_containers_are_limited_per_node() {
    let mut fixture = Fixture::new();
    fixture
        .network(NetworkSpec {
            attachable: true,
            ..in_subnet("open", "10.50.0.0/16")
        })
        .unwrap();
    (0..ATTACHMENTS_MAX).for_each(|_| attach(&mut fixture, 1).unwrap());
    assert_eq!(
        kind_and_message(attach(&mut fixture, 1)).0,
        RefusalKind::InvalidArgument
    );
    attach(&mut fixture, 2).unwrap();
}

#[test]
fn standalone_containers_can_publish_at_most_256_host_mode_ports_per_node() {
    use mesh_model::port::{Port, Protocol, PublishMode, PublishedPort};

    let mut fixture = Fixture::new();
    let mut publish = |node: u128, count: u16| {
        let port = |target| PublishedPort {
            published: None,
            target,
            protocol: Protocol::Tcp,
            mode: PublishMode::Ingress,
        };
        let ports = (1..=count).filter_map(Port::new).map(port).collect();
        let wanted = AttachContainer {
            ports,
            ..AttachContainer::default()
        };
        let node = NodeId::from_bits(node);
        let (id, transaction) = attach_container(&fixture.store, node, wanted, AT, &mut fixture.entropy)?;
        fixture.apply(&transaction);
        Ok::<_, Refusal>(fixture.store.service(id).unwrap().endpoint.ports.clone())
    };
    let ports = publish(1, 256).unwrap();
    assert!(ports.len() == 256 && ports.iter().all(|port| port.mode == PublishMode::Host));
    assert!(
        kind_and_message(publish(1, 1))
            .1
            .ends_with("can publish at most 256 ports")
    );
    publish(2, 1).unwrap();
}
