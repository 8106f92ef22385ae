//! Tests that `docker system prune` removes unused objects and keeps those that services need.

use serde_json::json;

use super::fake_daemon::{Client, Membership, Parts};
use super::images::import;

/// The requests that `docker system prune --all --volumes` sends.
const ALL: [&str; 5] = [
    "/containers/prune",
    "/networks/prune",
    "/volumes/prune?filters=%7B%22all%22%3A%5B%22true%22%5D%7D",
    "/images/prune?filters=%7B%22dangling%22%3A%5B%22false%22%5D%7D",
    "/build/prune",
];

#[tokio::test]
async fn prune_succeeds_on_non_manager_nodes() {
    for membership in [Membership::Outside, Membership::Worker] {
        let client = Client::with_parts(membership, Parts::default());
        for path in ALL {
            client.post(path, "").await;
        }
    }
}

#[tokio::test]
async fn networks_are_not_pruned_if_created_after_cutoff_time() {
    let client = Client::manager();
    client
        .post("/networks/create", r#"{"Name":"new","Driver":"overlay"}"#)
        .await;
    let path = |until: &str| format!("/networks/prune?filters=%7B%22until%22%3A%5B%22{until}%22%5D%7D");
    assert_eq!(client.post(&path("1h"), "").await, json!({"NetworksDeleted": []}));
    let (status, message) = client.refusal("POST", &path("soon"), "").await;
    assert_eq!((status, message.as_str()), (400, "Invalid filter 'until=soon'"));
    assert_eq!(
        client.post(&path("0s"), "").await,
        json!({"NetworksDeleted": ["new"]})
    );
}

#[tokio::test]
async fn prune_on_worker_keeps_named_volumes_and_validates_filters() {
    let worker = Client::with_parts(Membership::Worker, Parts::default());
    worker.post("/volumes/create", r#"{"Name":"data"}"#).await;
    worker.post(ALL[2], "").await;
    assert_eq!(worker.get("/volumes/data").await["Name"], "data");
    assert_eq!(
        worker
            .refusal("POST", &ALL[3].replace("false", "True"), "")
            .await
            .0,
        400
    );
}

/// Tests that import an image. They need root to set the owners of its files.
mod needs_root {
    use super::*;

    #[tokio::test]
    async fn prune_keeps_resources_used_by_a_service_scaled_to_zero() {
        let client = Client::manager();
        for name in ["used", "before", "stacks", "unused"] {
            let labels = if name == "stacks" {
                r#"{"com.docker.stack.namespace":"shop"}"#
            } else {
                "{}"
            };
            let network = format!(r#"{{"Name":"{name}","Driver":"overlay","Labels":{labels}}}"#);
            client.post("/networks/create", &network).await;
            client
                .post("/volumes/create", &format!(r#"{{"Name":"{name}-1"}}"#))
                .await;
            import(&client, &format!("repo={name}&tag=1&message={name}")).await;
        }
        let service = |name: &str| {
            json!({
                "Name": "web",
                "Labels": {"com.docker.stack.namespace": "shop"},
                "Mode": {"Replicated": {"Replicas": 0}},
                "TaskTemplate": {
                    "ContainerSpec": {
                        "Image": format!("docker.io/library/{name}:1"),
                        "Mounts": [{"Type": "volume", "Source": format!("{name}-{{{{.Task.Slot}}}}"), "Target": "/data"}],
                    },
                    "Networks": [{"Target": name}],
                },
            })
        };
        client
            .post("/services/create", &service("before").to_string())
            .await;
        let version = client.get("/services/web").await["Version"]["Index"].clone();
        let path = format!("/services/web/update?version={version}");
        client.post(&path, &service("used").to_string()).await;
        let mut pruned = Vec::new();
        for path in ALL {
            pruned.push(client.post(&format!("/v1.50{path}"), "").await);
        }
        assert_eq!(pruned[0], json!({"ContainersDeleted": null, "SpaceReclaimed": 0}));
        assert_eq!(pruned[1], json!({"NetworksDeleted": ["unused"]}));
        assert_eq!(pruned[2]["VolumesDeleted"], json!(["stacks-1", "unused-1"]));
        let untagged = pruned[3]["ImagesDeleted"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|it| it["Untagged"].as_str());
        assert_eq!(
            untagged.collect::<std::collections::BTreeSet<_>>(),
            ["stacks:1", "unused:1"].into()
        );
        assert_eq!(pruned[4], json!({"CachesDeleted": null, "SpaceReclaimed": 0}));
        client.ask("DELETE", "/services/web", "").await;
        let left = client.post(ALL[1], "").await;
        assert_eq!(left["NetworksDeleted"].as_array().unwrap().len(), 3, "{left}");
    }
}
