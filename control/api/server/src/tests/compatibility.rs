//! Tests of requests and response fields that Swarm's clients rely on. `tests/compat` compares them with a real Swarm.

use serde_json::{Value, json};

use super::fake_daemon::{Client, Membership};

/// Returns a JSON spec for the service `web`, with `fields` at the top level and `template` in its `TaskTemplate`.
fn spec(fields: Value, mut template: Value) -> String {
    let mut spec = fields;
    template["ContainerSpec"] = json!({"Image": "app:1", "Env": ["UNSET"]});
    (spec["Name"], spec["TaskTemplate"]) = (json!("web"), template);
    spec.to_string()
}

#[tokio::test]
async fn predefined_networks_exist_outside_a_cluster() {
    let client = Client::new(Membership::Outside);
    assert_eq!(client.get("/networks").await.as_array().unwrap().len(), 3);
    assert_eq!(client.get("/networks/none").await["Driver"], "null");
    assert_eq!(client.refusal("GET", "/networks/other", "").await.0, 404);
    assert_eq!(
        client.get("/containers/json?limit=-1&filters=null").await,
        json!([])
    );
}

#[tokio::test]
async fn info_has_docker_version_and_root_dir() {
    let client = Client::manager();
    let info = client.get("/info").await;
    assert_eq!(
        info["ServerVersion"],
        concat!("29.2.0+mesh.", env!("CARGO_PKG_VERSION"))
    );
    assert_eq!(info["DockerRootDir"], client.dir.to_str().unwrap());
}

#[tokio::test]
async fn service_inspect_shows_defaults_only_on_request() {
    let client = Client::manager();
    client.post("/services/create", &spec(json!({}), json!({}))).await;
    for (query, is_shown) in [("", false), ("?insertDefaults=true", true)] {
        let shown = client.get(&format!("/services/web{query}")).await;
        for field in [
            "/Spec/UpdateConfig",
            "/Spec/RollbackConfig",
            "/Spec/TaskTemplate/RestartPolicy",
        ] {
            assert_eq!(shown.pointer(field).is_some(), is_shown, "{field}{query}");
        }
    }
}

#[tokio::test]
async fn published_service_has_ingress_virtual_ip() {
    let client = Client::manager();
    let endpoint = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}});
    client.post("/services/create", &spec(endpoint, json!({}))).await;
    let vips = client.get("/services/web").await["Endpoint"]["VirtualIPs"].clone();
    assert_eq!(vips[0]["NetworkID"], client.get("/networks/ingress").await["Id"]);
}

#[tokio::test]
async fn driver_options_are_stored_with_a_warning() {
    const WARNING: &str = "the network driver option \"a\" has no effect";
    let client = Client::manager();
    let ipam = json!({"Config": [{"Subnet": "10.8.0.1/24"}]});
    let network = json!({"Name": "back", "Driver": "overlay", "Options": {"a": "b"}, "IPAM": ipam});
    assert_eq!(
        client.post("/networks/create", &network.to_string()).await["Warning"],
        WARNING
    );
    let shown = client.get("/networks/back").await;
    assert_eq!(
        (&shown["Options"]["a"], &shown["IPAM"]["Config"][0]["Subnet"]),
        (&json!("b"), &json!("10.8.0.0/24"))
    );
    let template = json!({"Networks": [{"Target": "back", "DriverOpts": {"a": "c"}}]});
    assert_eq!(
        client.post("/services/create", &spec(json!({}), template)).await["Warnings"],
        json!([WARNING])
    );
    assert_eq!(
        client.get("/services/web").await["Spec"]["TaskTemplate"]["Networks"][0]["DriverOpts"]["a"],
        "c"
    );
}

#[tokio::test]
async fn deprecated_networks_field_and_force_rotate_are_stored() {
    let client = Client::manager();
    client
        .post("/networks/create", r#"{"Name":"back","Driver":"overlay"}"#)
        .await;
    client
        .post(
            "/services/create",
            &spec(json!({"Networks": [{"Target": "back"}]}), json!({})),
        )
        .await;
    assert!(client.get("/services/web").await["Spec"]["Networks"].is_array());

    let mut swarm = client.get("/swarm").await;
    swarm["Spec"]["CAConfig"]["ForceRotate"] = json!(1);
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    client.post(&path, &swarm["Spec"].to_string()).await;
    assert_eq!(client.rotations.load(std::sync::atomic::Ordering::SeqCst), 1);
    assert_eq!(client.get("/swarm").await["Spec"]["CAConfig"]["ForceRotate"], 1);
}
