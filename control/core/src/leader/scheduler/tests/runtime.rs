//! Tests the scheduling of tasks that use the host network or options that only some container runtimes support.

use mesh_model::runtime_support::{Feature, RuntimeSupport};
use mesh_model::spec::{ContainerOptions, LogDriver, MountSource};

use super::*;
use crate::testing::volume;

type Change = fn(&mut ContainerOptions);

/// Returns a cluster of two nodes whose container runtimes lack the optional features, such as host networking and
/// AppArmor.
fn limited_cluster() -> VirtualCluster {
    let features = [
        Feature::ExtendedLogOptions,
        Feature::VolumeSubpath,
        Feature::HostNetwork,
        Feature::AppArmor,
    ];
    let limited = RuntimeSupport::new(
        &["syslog"],
        &["local", "sshfs:latest"],
        &features.map(|feature| (feature, false)),
    );
    let mut cluster = VirtualCluster::new(2, 1);
    for number in [1, 2] {
        cluster.describe(node(number), |description| {
            description.engine.support = limited.clone();
        });
    }
    cluster.run_for(SOON);
    cluster
}

fn set_log(options: &mut ContainerOptions, name: &str, address: &str) {
    let log_options = [("syslog-address".to_owned(), address.to_owned())].into();
    options.log_driver = Some(LogDriver {
        name: name.to_owned(),
        options: log_options,
    });
}

fn set_volume(options: &mut ContainerOptions, name: &str, path: Option<&str>) {
    options.mounts = vec![volume("data")];
    if let MountSource::Volume { driver, subpath, .. } = &mut options.mounts[0].source {
        (*driver, *subpath) = (name.to_owned(), path.map(str::to_owned));
    }
}

#[test]
fn task_stays_pending_until_a_node_supports_its_container_options() {
    let cases: [(Change, &str); 6] = [
        (|options| set_log(options, "gelf", ""), "missing log driver"),
        (
            |options| set_log(options, "syslog", "tcp://192.0.2.1"),
            "the task's log options require the Docker runtime",
        ),
        (
            |options| set_volume(options, "rexray", None),
            "missing volume driver",
        ),
        (
            |options| set_volume(options, "", Some("a")),
            "volume-subpath needs Docker Engine 26 or newer",
        ),
        (
            |options| options.host_network = true,
            Feature::HostNetwork.reason(),
        ),
        (
            |options| options.security.apparmor_profile = Some("web".to_owned()),
            "AppArmor is not enabled",
        ),
    ];
    for (change, reason) in cases {
        let mut cluster = limited_cluster();
        let service = create(&mut cluster, "web", 2, |spec| {
            change(&mut spec.task.container.options);
        });
        assert_eq!(
            explained(&cluster, service),
            format!("no suitable node ({reason} on 2 nodes)")
        );
        let capable = RuntimeSupport::new(&["gelf", "syslog"], &["local", "rexray"], &[]);
        cluster.describe(node(2), |description| description.engine.support = capable);
        cluster.run_for(SOON);
        assert_eq!(placed(&cluster, service), [(2, 2)].into(), "{reason}");
    }
}

#[test]
fn options_that_every_runtime_supports_do_not_restrict_placement() {
    let mut cluster = limited_cluster();
    let service = create(&mut cluster, "web", 2, |spec| {
        let options = &mut spec.task.container.options;
        set_log(options, "syslog", "udp://192.0.2.1:514");
        set_volume(options, "sshfs", None);
        options.security.apparmor_profile = Some("unconfined".to_owned());
    });
    assert_eq!(placed(&cluster, service), [(1, 1), (2, 1)].into());
}

#[test]
fn task_on_host_network_reserves_port_and_has_no_endpoints() {
    let mut cluster = VirtualCluster::new(2, 1);
    let service = create(&mut cluster, "web", 3, |spec| {
        spec.task.container.options.host_network = true;
        spec.endpoint.ports = vec![in_host_mode(8080)];
    });
    assert_eq!(
        explained(&cluster, service),
        "no suitable node (host-mode port already in use on 2 nodes)"
    );
    assert_eq!(cluster.running(service), 2);
    assert!(cluster.live(service).iter().all(|task| task.endpoints.is_empty()));
}
