//! Tests the validation of devices, volume subpaths and the host network in a service spec.

use mesh_model::spec::{Device, MountSource};

use super::*;
use crate::testing::volume;

fn refusal(change: impl FnOnce(&mut ServiceSpec)) -> String {
    let mut spec = service_spec("web", 1);
    change(&mut spec);
    Fixture::new().service(spec).unwrap_err().to_string()
}

#[test]
fn subpath_must_be_relative_path_inside_named_volume() {
    for (name, path, reason) in [
        (
            Some("data"),
            "/etc",
            "must be a relative path with no '..' component",
        ),
        (
            Some("data"),
            "a/../../b",
            "must be a relative path with no '..' component",
        ),
        (Some("data"), "", "must be a relative path with no '..' component"),
        (None, "a", "use a named volume"),
    ] {
        let mut mount = volume("data");
        if let MountSource::Volume {
            name: stored,
            subpath,
            ..
        } = &mut mount.source
        {
            (*stored, *subpath) = (name.map(str::to_owned), Some(path.to_owned()));
        }
        let message = refusal(|spec| spec.task.container.options.mounts = vec![mount]);
        assert!(
            message.starts_with("invalid volume subpath: ") && message.ends_with(reason),
            "{message}"
        );
    }
}

#[test]
fn invalid_devices_are_rejected() {
    let device = |host_path: &str, container_path: &str, permissions: &str| Device {
        host_path: host_path.to_owned(),
        container_path: container_path.to_owned(),
        permissions: permissions.to_owned(),
    };
    for (devices, reason) in [
        (vec![device("fuse", "/dev/fuse", "r")], "must be an absolute path"),
        (
            vec![device("/dev/fuse", "/dev/../../fuse", "r")],
            "must be an absolute path",
        ),
        (
            vec![device("/dev/fuse", "/dev/fuse", "")],
            "combination of r, w and m",
        ),
        (
            vec![device("/dev/fuse", "/dev/fuse", "rx")],
            "combination of r, w and m",
        ),
        (
            vec![device("/dev/a", "/dev/c", "r"), device("/dev/b", "/dev/c", "r")],
            "two devices",
        ),
    ] {
        let message = refusal(|spec| spec.task.container.options.devices = devices);
        assert!(
            message.starts_with("invalid device: ") && message.contains(reason),
            "{message}"
        );
    }
}

#[test]
fn host_network_rejects_settings_that_need_a_network_namespace() {
    let cases: [(Change, &str); 5] = [
        (
            |spec| {
                spec.task.networks = vec![NetworkAttachment {
                    network: NetworkId::from_bits(1),
                    aliases: vec![],
                }];
            },
            "invalid networks: the host network cannot be combined",
        ),
        (
            |spec| spec.endpoint.ports = vec![tcp(80)],
            "invalid ports: a task on the host network",
        ),
        (
            |spec| spec.endpoint.ports = vec![port(8080, PublishMode::Host, Protocol::Tcp)],
            "invalid ports: a task on the host network",
        ),
        (
            |spec| spec.task.container.options.sysctls = [("net.ipv4.ip_forward".into(), "1".into())].into(),
            "invalid sysctls: net.ipv4.ip_forward would change the node",
        ),
        (
            |spec| spec.labels = [("mesh.drain".into(), "5s".into())].into(),
            "invalid label mesh.drain: ",
        ),
    ];
    for (change, start) in cases {
        let message = refusal(|spec| {
            spec.task.container.options.host_network = true;
            change(spec);
        });
        assert!(message.starts_with(start), "{message}");
    }
}
