//! Tests that a service's spec reads back as its client has sent it.

use mesh_api::engine::service::ServiceSpec;
use mesh_convert::service::{pinned_spec, show_spec};
use mesh_core::store::Store;
use proptest::prelude::*;
use serde_json::{Value, json};

/// Ways to write each field, especially those that mean the same as another way.
fn choices() -> Value {
    let update = json!({"Parallelism": 1, "FailureAction": "pause", "Order": "stop-first"});
    let port = json!({"Name": "web", "TargetPort": 80, "Protocol": "tcp", "PublishMode": "ingress"});
    json!({
        "": {
            "Labels": [{"a/b~": ""}, {"mesh.policy": "enforce"}],
            "UpdateConfig": [update],
            "RollbackConfig": [update],
            "EndpointSpec": [{"Mode": "vip"}, {"Mode": "vip", "Ports": [port]}],
        },
        "/TaskTemplate": {
            "Resources": [{}, {"Limits": {}}, {"Limits": {"Pids": -1}}, {"Reservations": {"MemoryBytes": 1 << 30}}],
            "RestartPolicy": [{"Condition": "any", "MaxAttempts": 0}, {"Condition": "none", "MaxAttempts": 1, "Window": 0}],
            "Placement": [{}, {"Constraints": ["node.role == manager"]}, {"Preferences": [{"Spread": {"SpreadDescriptor": "zone"}}]}],
            "LogDriver": [{"Name": "json-file"}, {}],
        },
        "/TaskTemplate/ContainerSpec": {
            "Image": ["app", "docker.io/library/app:1"],
            "Isolation": ["default"],
            "Init": [true, false],
            "Labels": [{"mesh.shm-size": "1048576"}, {"mesh.privileged": "off"}],
            "CapabilityAdd": [["NET_ADMIN"], ["CAP_SYS_TIME", "chown"]],
            "StopSignal": ["TERM", "15"],
            "StopGracePeriod": [0, 10_000_000_000_u64],
            "Healthcheck": [{}, {"Test": ["CMD-SHELL", "echo", "a"]}, {"Test": ["NONE"]}],
            "DNSConfig": [{}, {"Nameservers": ["192.0.2.1"]}],
            "Hosts": [["192.0.2.1  b a"]],
            "Privileges": [{}, {"NoNewPrivileges": true}],
            "Mounts": [
                [{"Type": "volume", "Source": "data", "Target": "/data/", "VolumeOptions": {}}],
                [{"Type": "bind", "Source": "/a", "Target": "/a", "BindOptions": {"Propagation": "rprivate"}}],
            ],
        },
    })
}

proptest! {
    #[test]
    fn spec_reads_back_as_it_was_sent(picks in prop::array::uniform32(0..5_usize), is_pinned: bool) {
        let task = json!({"Runtime": "container", "ContainerSpec": {"Image": "app:1"}});
        let mut sent = json!({"Name": "web", "Mode": {"Replicated": {"Replicas": 1}}, "TaskTemplate": task});
        let mut picks = picks.into_iter();
        for (pointer, fields) in choices().as_object().unwrap() {
            for ((key, values), pick) in fields.as_object().unwrap().iter().zip(&mut picks) {
                if let Some(value) = values.get(pick) {
                    sent.pointer_mut(pointer).unwrap()[key] = value.clone();
                }
            }
        }
        let sent: ServiceSpec = serde_json::from_value(sent).unwrap();
        let spec = pinned_spec(&sent, is_pinned.then_some("app:1@sha256:0"), &Store::default()).unwrap();
        let mut stored = mesh_encoding::decode(&mesh_encoding::encode(&spec)).unwrap();
        prop_assert_eq!(show_spec(&stored), sent);
        // A spelling never hides a value that has changed since.
        stored.task.container.image = "other:2".to_owned();
        prop_assert_eq!(show_spec(&stored).image().to_owned(), "other:2");
    }
}
