//! Tests for the store's uniqueness and reference checks.

use super::*;

#[test]
fn service_and_network_names_are_unique_ignoring_case() {
    let (mut store, _) = small_store();
    let mut service = Service::clone(&web(&store));
    (service.id, service.endpoint) = (
        ServiceId::from_bits(5),
        mesh_model::object::ServiceEndpoint::default(),
    );
    service.spec.name = "WEB".parse().unwrap();
    assert!(
        matches!(expect_create_conflict(&store, service.clone()), Conflict::Taken { what: UniqueValue::Name(name), .. } if name == "WEB")
    );
    let mut network = Network::clone(&net(&store));
    (network.id, network.vni) = (NetworkId::from_bits(5), Vni(5000));
    assert!(matches!(
        expect_create_conflict(&store, network),
        Conflict::Taken {
            what: UniqueValue::Name(_),
            ..
        }
    ));
    service.spec.name = "other".parse().unwrap();
    create(&mut store, service.clone()).unwrap();
    assert_eq!(store.service_by_name("OTHER").unwrap().id, service.id);
    service.spec.name = "renamed".parse().unwrap();
    apply(
        &mut store,
        vec![Write::Put {
            object: service.into(),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    assert!(
        store.service_by_name("other").is_none(),
        "renaming frees the old name"
    );
}

#[test]
fn endpoint_ids_and_vnis_are_never_reused() {
    let (mut store, _) = small_store();
    add_task(&mut store, 1, 7, "10.248.1.9");
    assert_eq!(store.next_endpoint(), EndpointId(8));
    apply(
        &mut store,
        vec![Write::Delete {
            key: Key::Task(TaskId::from_bits(1)),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    for id in [1, 7] {
        let conflict = expect_create_conflict(&store, task(&store, 2, id, "10.248.1.9"));
        assert!(
            matches!(conflict, Conflict::Taken { what: UniqueValue::Endpoint(found), .. } if found == id)
        );
    }
    let mut network = Network::clone(&net(&store));
    let vni = network.vni;
    remove_web(&mut store);
    apply(
        &mut store,
        vec![Write::Delete {
            key: Key::Network(network.id),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    network.id = NetworkId::from_bits(6);
    assert!(matches!(
        expect_create_conflict(&store, network.clone()),
        Conflict::Taken {
            what: UniqueValue::Vni(_),
            ..
        }
    ));
    network.vni = Vni(0x00ff_fffe);
    assert!(matches!(
        expect_create_conflict(&store, network.clone()),
        Conflict::Taken {
            what: UniqueValue::Vni(_),
            ..
        }
    ));
    network.vni = Vni(vni.0 + 1);
    create(&mut store, network).unwrap();
}

#[test]
fn writing_stale_cluster_object_does_not_lower_id_counters() {
    let (mut store, _) = small_store();
    let stale = Cluster::clone(store.cluster().unwrap());
    add_task(&mut store, 1, 50, "10.248.1.9");
    assert_eq!(
        store.cluster().unwrap().meta.version,
        stale.meta.version,
        "advancing a counter keeps the version"
    );
    apply(&mut store, vec![Write::update(stale.into())]).unwrap();
    assert_eq!(store.next_endpoint(), EndpointId(51));
}

#[test]
fn services_can_share_published_port_only_in_host_mode() {
    let (store, mut entropy) = small_store();
    let mut service = Service::clone(&web(&store));
    service.id = ServiceId::new(&mut entropy);
    service.spec.name = "other".parse().unwrap();
    service.endpoint.vips.clear();
    for mode in [PublishMode::Ingress, PublishMode::Host] {
        service.endpoint.ports[0].mode = mode;
        assert!(matches!(
            expect_create_conflict(&store, service.clone()),
            Conflict::Taken {
                what: UniqueValue::Port(..),
                ..
            }
        ));
    }
    service.endpoint.ports[0].published = Port::new(8081).unwrap();
    let mut store = store;
    create(&mut store, service.clone()).unwrap();
    assert_eq!(
        store
            .host_port_owners(Port::new(8081).unwrap(), Protocol::Tcp)
            .count(),
        1
    );
    (service.id, service.spec.name) = (ServiceId::new(&mut entropy), "third".parse().unwrap());
    create(&mut store, service.clone()).unwrap();
    (service.id, service.spec.name) = (ServiceId::new(&mut entropy), "fourth".parse().unwrap());
    service.endpoint.ports[0].mode = PublishMode::Ingress;
    assert!(matches!(
        expect_create_conflict(&store, service),
        Conflict::Taken {
            what: UniqueValue::Port(..),
            ..
        }
    ));
}

#[test]
fn store_rejects_references_to_missing_objects() {
    let (mut store, _) = small_store();
    let nowhere = NetworkId::from_bits(404);
    let mut lost = task(&store, 1, 1, "10.248.1.9");
    lost.endpoints[0].network = nowhere;
    let missing = Conflict::Dangling {
        key: Key::Task(lost.id),
        target: Key::Network(nowhere),
    };
    assert_eq!(expect_create_conflict(&store, lost), missing);
    let mut lost = task(&store, 1, 1, "10.248.1.9");
    lost.service = ServiceId::from_bits(404);
    assert!(matches!(
        expect_create_conflict(&store, lost),
        Conflict::Dangling {
            target: Key::Service(_),
            ..
        }
    ));
    let mut lost = task(&store, 1, 1, "10.248.1.9");
    lost.node = Some(NodeId::from_bits(404));
    assert!(matches!(
        expect_create_conflict(&store, lost),
        Conflict::Dangling {
            target: Key::Node(_),
            ..
        }
    ));
    let mut service = Service::clone(&web(&store));
    service.spec.task.networks[0].network = nowhere;
    let put = vec![Write::Put {
        object: service.into(),
        expect: Expect::Any,
    }];
    assert!(matches!(
        expect_conflict(&store, put),
        Conflict::Dangling {
            target: Key::Network(_),
            ..
        }
    ));

    let network = net(&store);
    let delete = || {
        vec![Write::Delete {
            key: Key::Network(network.id),
            expect: Expect::Any,
        }]
    };
    assert!(matches!(
        expect_conflict(&store, delete()),
        Conflict::InUse {
            user: Key::Service(_),
            ..
        }
    ));
    add_task(&mut store, 1, 1, "10.248.1.9");
    remove_web(&mut store);
    assert!(matches!(
        expect_conflict(&store, delete()),
        Conflict::InUse {
            user: Key::Task(_),
            ..
        }
    ));
    assert_eq!(
        expect_conflict(
            &store,
            vec![Write::Delete {
                key: Key::Cluster,
                expect: Expect::Any
            }]
        ),
        Conflict::ClusterDeleted
    );
}

#[test]
fn second_ingress_network_is_rejected() {
    let (mut store, _) = small_store();
    let mut second = Network::clone(store.ingress_network().unwrap());
    (second.id, second.vni) = (NetworkId::from_bits(8), Vni(9000));
    second.spec.name = "second".parse().unwrap();
    let first = store.ingress_network().unwrap().id;
    assert!(matches!(
        expect_create_conflict(&store, second.clone()),
        Conflict::Taken {
            what: UniqueValue::Ingress,
            ..
        }
    ));
    remove_web(&mut store);
    apply(
        &mut store,
        vec![Write::Delete {
            key: Key::Network(first),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    assert!(store.ingress_network().is_none());
    create(&mut store, second).unwrap();
}

#[test]
fn task_cannot_return_to_earlier_state_or_be_reassigned_to_another_node() {
    let (mut store, _) = small_store();
    let mut now = task(&store, 1, 1, "10.248.1.9");
    create(&mut store, now.clone()).unwrap();
    let back = Conflict::Backwards {
        key: Key::Task(now.id),
    };
    let put = |task: &Task| {
        vec![Write::Put {
            object: task.clone().into(),
            expect: Expect::Any,
        }]
    };
    now.status.state = TaskState::New;
    assert_eq!(expect_conflict(&store, put(&now)), back);
    now.status.state = TaskState::Running;
    now.node = Some(NodeId::from_bits(1));
    apply(&mut store, put(&now)).unwrap();
    for (node, desired) in [
        (Some(2), TaskState::Running),
        (None, TaskState::Running),
        (Some(1), TaskState::Ready),
    ] {
        let moved = Task {
            node: node.map(NodeId::from_bits),
            desired_state: desired,
            ..now.clone()
        };
        assert_eq!(expect_conflict(&store, put(&moved)), back);
    }
    (now.status.state, now.desired_state) = (TaskState::Failed, TaskState::Shutdown);
    apply(&mut store, put(&now)).unwrap();
    for state in [TaskState::Running, TaskState::Complete, TaskState::Orphaned] {
        let mut again = now.clone();
        again.status.state = state;
        assert_eq!(
            expect_conflict(&store, put(&again)),
            back,
            "{state} after {}",
            now.status.state
        );
    }
    now.desired_state = TaskState::Remove;
    apply(&mut store, put(&now)).unwrap();
}

#[test]
fn ended_task_releases_its_address() {
    let (mut store, _) = small_store();
    let mut first = task(&store, 1, 1, "10.248.1.9");
    create(&mut store, first.clone()).unwrap();
    let (network, address) = (net(&store).id, "10.248.1.9".parse().unwrap());
    assert_eq!(store.address_owner(network, address), Some(Key::Task(first.id)));
    first.status.state = TaskState::Complete;
    apply(
        &mut store,
        vec![Write::Put {
            object: first.into(),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    assert_eq!(store.address_owner(network, address), None);
    add_task(&mut store, 2, 2, "10.248.1.9");
    apply(
        &mut store,
        vec![Write::Delete {
            key: Key::Task(TaskId::from_bits(1)),
            expect: Expect::Any,
        }],
    )
    .unwrap();
    assert_eq!(
        store.address_owner(network, address),
        Some(Key::Task(TaskId::from_bits(2)))
    );
}
