//! Tests for initialising and updating the cluster.

use mesh_model::secret::SecretString;

use super::*;

#[test]
fn init_creates_first_node_and_ingress_network() {
    let fixture = Fixture::new();
    let cluster = fixture.store.cluster().unwrap();
    assert_eq!((cluster.next_endpoint, cluster.next_vni), (1, VNI_MIN.0 + 1));
    let ingress = fixture.store.ingress_network().unwrap();
    assert_eq!((ingress.spec.name.as_str(), ingress.vni), ("ingress", VNI_MIN));
    assert_eq!(
        (ingress.subnet.to_string(), ingress.gateway.to_string()),
        ("10.248.0.0/24".into(), "10.248.0.1".into())
    );
    let node = fixture.store.node(NodeId::from_bits(1)).unwrap();
    assert_eq!(
        (node.spec.role, node.status.state),
        (Role::Manager, NodeState::Unknown)
    );
    let (store, mut entropy) = (fixture.store, Seeded(1));
    let again = init_cluster(&store, init_request(), AT, &mut entropy);
    assert_eq!(
        kind_and_message(again),
        (
            RefusalKind::FailedPrecondition,
            "this node is already part of a cluster".into()
        )
    );
}

#[test]
fn commands_fail_before_cluster_init() {
    let (store, mut entropy) = (Store::default(), Seeded(1));
    let no_cluster = (
        RefusalKind::FailedPrecondition,
        "this cluster has not been initialized".to_owned(),
    );
    assert_eq!(
        kind_and_message(create_service(&store, service_spec("a", 1), AT, &mut entropy)),
        no_cluster
    );
    assert_eq!(
        kind_and_message(create_network(&store, network_spec("a"), AT, &mut entropy)),
        no_cluster
    );
    assert_eq!(
        kind_and_message(join_node(&store, join_request(2), AT)),
        no_cluster
    );
    assert_eq!(
        kind_and_message(update_cluster(&store, UpdateCluster::default(), AT)),
        no_cluster
    );
}

#[test]
fn init_rejects_invalid_cluster_settings() {
    type Change = fn(&mut ClusterSpec);
    let cases: [(Change, &str); 17] = [
        (
            |spec| spec.heartbeat = Duration::ZERO,
            "invalid dispatcher heartbeat: must be between 100ms and 1h",
        ),
        (
            |spec| spec.replace_after = Duration::ZERO,
            "invalid replace after: must be between 3s (the heartbeat timeout) and 24h",
        ),
        (
            |spec| (spec.heartbeat, spec.replace_after) = (Duration::from_secs(5), Duration::from_secs(14)),
            "invalid replace after: must be between 15s (the heartbeat timeout) and 24h",
        ),
        (
            |spec| spec.task_history_limit = 1001,
            "invalid task history limit: must be at most 1000",
        ),
        (
            |spec| spec.certificate_life = Duration::from_mins(59),
            "invalid certificate expiry: must be between 1h0m0s, which is the minimum certificate expiry time, and 20 years",
        ),
        (
            |spec| spec.certificate_life = Duration::from_hours(21 * 365 * 24),
            "invalid certificate expiry: must be between 1h0m0s, which is the minimum certificate expiry time, and 20 years",
        ),
        (
            |spec| spec.snapshot_interval = 0,
            "invalid snapshot interval: must be between 1 and 1000000",
        ),
        (
            |spec| spec.snapshot_interval = 1_000_001,
            "invalid snapshot interval: must be between 1 and 1000000",
        ),
        (
            |spec| spec.entries_kept = 1_000_001,
            "invalid log entries for slow followers: must be at most 1000000",
        ),
        (
            |spec| spec.data_path_port = 80,
            "invalid data path port: must be between 1024 and 49151",
        ),
        (
            |spec| spec.data_path_port = 7946,
            "invalid data path port: ports 2377 and 7946 are reserved for cluster management and node liveness probes",
        ),
        (
            |spec| spec.subnet_prefix_len = 30,
            "invalid default address pool mask length: must be between 8 and 29",
        ),
        (
            |spec| spec.default_address_pool.clear(),
            "invalid default address pool: must not be empty",
        ),
        (
            |spec| spec.default_address_pool = vec!["10.0.0.1/8".parse().unwrap()],
            "invalid default address pool: 10.0.0.1/8 has host bits set",
        ),
        (
            |spec| spec.default_address_pool = vec!["10.0.0.0/25".parse().unwrap()],
            "invalid default address pool: 10.0.0.0/25 is smaller than the subnet size /24",
        ),
        (
            |spec| spec.default_address_pool.push("10.1.0.0/16".parse().unwrap()),
            "invalid default address pool: 10.1.0.0/16 overlaps another pool",
        ),
        (
            |spec| spec.default_address_pool = vec!["fd00::/16".parse().unwrap()],
            "invalid default address pool: fd00::/16: IPv6 is not supported",
        ),
    ];
    for (change, refusal) in cases {
        let mut request = init_request();
        change(&mut request.spec);
        let outcome = init_cluster(&Store::default(), request, AT, &mut Seeded(1));
        assert_eq!(
            kind_and_message(outcome),
            (RefusalKind::InvalidArgument, refusal.into())
        );
    }
}

#[test]
fn raft_ticks_outside_their_ranges_are_rejected() {
    for (election, heartbeat, is_valid) in [
        (10, 1, true),
        (100, 10, true),
        (9, 1, false),
        (101, 1, false),
        (20, 0, false),
        (29, 3, false),
    ] {
        let mut request = init_request();
        request.spec.raft_ticks = mesh_model::spec::RaftTicks { election, heartbeat };
        let outcome = init_cluster(&Store::default(), request, AT, &mut Seeded(1));
        assert_eq!(outcome.is_ok(), is_valid, "{election} {heartbeat}");
    }
}

#[test]
fn cluster_update_rejects_stale_version_or_changed_data_path_port() {
    let mut fixture = Fixture::new();
    let spec = ClusterSpec {
        task_history_limit: 2,
        ..ClusterSpec::default()
    };
    let stale = UpdateCluster {
        version: 9,
        ..UpdateCluster::default()
    };
    assert_eq!(
        kind_and_message(update_cluster(&fixture.store, stale, AT)),
        (RefusalKind::OutOfSequence, "update out of sequence".into())
    );
    let fixed = ClusterSpec {
        data_path_port: 4790,
        ..ClusterSpec::default()
    };
    let request = UpdateCluster {
        version: 1,
        spec: Some(fixed),
        ..UpdateCluster::default()
    };
    let refusal = "invalid data path port: can only be set when the cluster is initialized";
    assert_eq!(
        kind_and_message(update_cluster(&fixture.store, request, AT)),
        (RefusalKind::InvalidArgument, refusal.into())
    );
    let request = UpdateCluster {
        version: 1,
        spec: Some(spec),
        worker_token: Some(SecretString::new("new")),
        manager_token: None,
        unlock_key: Some(SecretString::new("SWMKEY-1-other")),
    };
    let transaction = update_cluster(&fixture.store, request, AT).unwrap();
    fixture.apply(&transaction);
    let cluster = fixture.store.cluster().unwrap();
    assert_eq!((cluster.spec.task_history_limit, cluster.meta.version), (2, 2));
    assert_eq!(
        (cluster.worker_token.expose(), cluster.manager_token.expose()),
        ("new", "manager")
    );
    assert_eq!(cluster.unlock_key.expose(), "SWMKEY-1-other");
}

/// Returns a join request for node `number`, whose meshd supports the cluster versions from `min` to `max`.
fn supporting(number: u32, min: u16, max: u16) -> JoinNode {
    let mut request = join_request(number);
    request.description.versions = mesh_model::version::VersionRange { min, max };
    request
}

#[test]
fn upgrade_is_finalized_only_when_every_node_supports_it() {
    let mut fixture = Fixture {
        store: Store::default(),
        entropy: Seeded(3),
    };
    let init = InitCluster {
        node: supporting(1, 4, 4),
        ..init_request()
    };
    fixture.apply(&init_cluster(&fixture.store, init, AT, &mut Seeded(1)).unwrap());
    assert_eq!(finalize_upgrade(&fixture.store, AT).unwrap().writes, []);
    for request in [supporting(2, 4, 6), supporting(3, 4, 4)] {
        fixture.apply(&join_node(&fixture.store, request, AT).unwrap());
    }
    let refusal = finalize_upgrade(&fixture.store, AT).unwrap_err().to_string();
    assert!(
        refusal.contains("do not support cluster version 5: n1, n3."),
        "{refusal}"
    );

    fixture.apply(&leave_cluster(&fixture.store, NodeId::from_bits(3), false, &NONE_REACHABLE, AT).unwrap());
    fixture.apply(&rejoin_node(&fixture.store, supporting(1, 4, 5), &NONE_REACHABLE, AT).unwrap());
    fixture.apply(&finalize_upgrade(&fixture.store, AT).unwrap());
    assert_eq!(fixture.store.cluster_version(), 5);

    for (request, advice) in [
        (supporting(4, 4, 4), "install a newer"),
        (supporting(4, 6, 7), "install an older"),
    ] {
        let refusal = join_node(&fixture.store, request, AT).unwrap_err().to_string();
        assert!(
            refusal.contains("cluster version 5") && refusal.contains(advice),
            "{refusal}"
        );
    }
    assert!(rejoin_node(&fixture.store, supporting(3, 4, 4), &NONE_REACHABLE, AT).is_err());
}
