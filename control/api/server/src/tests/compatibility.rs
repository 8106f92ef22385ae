//! Tests of requests and response fields that Swarm's clients rely on. `tests/compat` compares them with a real Swarm.

use mesh_core::object::Cluster;
use mesh_core::store::{Transaction, Write};
use mesh_core::version::NeedsUpgrade;
use mesh_raft::StoreAccess;
use serde_json::{Value, json};

use super::fake_daemon::{Client, Membership};

/// Returns a JSON spec for the service `web`, with `fields` at the top level and `template` in its `TaskTemplate`.
fn spec(fields: Value, mut template: Value) -> String {
    let mut spec = fields;
    template["ContainerSpec"] = json!({"Image": "app:1", "Env": ["UNSET"]});
    (spec["Name"], spec["TaskTemplate"]) = (json!("web"), template);
    spec.to_string()
}

/// Returns a client for a cluster that has not been finalized since its upgrade from 0.2.0.
fn at_cluster_version_1() -> Client {
    let client = Client::manager();
    let cluster = Cluster { version: 1, ..Cluster::clone(client.replicated.store().cluster().unwrap()) };
    let lowered = Transaction { writes: vec![Write::update(cluster.into())], ..Transaction::default() };
    client.replicated.apply(&lowered).unwrap();
    client
}

#[tokio::test]
async fn predefined_networks_exist_outside_a_cluster() {
    let client = Client::new(Membership::Outside);
    assert_eq!(client.get("/networks").await.as_array().unwrap().len(), 3);
    assert_eq!(client.get("/networks/none").await["Driver"], "null");
    assert_eq!(client.refusal("GET", "/networks/other", "").await.0, 404);
    assert_eq!(client.get("/containers/json?limit=-1&filters=null").await, json!([]));
}

#[tokio::test]
async fn info_has_docker_version_and_root_dir() {
    let client = Client::manager();
    let info = client.get("/info").await;
    assert_eq!(info["ServerVersion"], concat!("29.2.0+mesh.", env!("CARGO_PKG_VERSION")));
    assert_eq!(info["DockerRootDir"], client.dir.to_str().unwrap());
}

#[tokio::test]
async fn service_inspect_shows_defaults_only_on_request() {
    let client = Client::manager();
    client.post("/services/create", &spec(json!({}), json!({}))).await;
    for (query, is_shown) in [("", false), ("?insertDefaults=true", true)] {
        let shown = client.get(&format!("/services/web{query}")).await;
        for field in ["/Spec/UpdateConfig", "/Spec/RollbackConfig", "/Spec/TaskTemplate/RestartPolicy"] {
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
    assert_eq!(client.post("/networks/create", &network.to_string()).await["Warning"], WARNING);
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
async fn new_service_and_network_options_require_cluster_version_2() {
    let client = at_cluster_version_1();
    client.post("/networks/create", r#"{"Name":"back","Driver":"overlay"}"#).await;
    let store = client.replicated.store();
    let needs_upgrade = |encoded: Option<Vec<u8>>| NeedsUpgrade::check(&encoded.unwrap(), 1).is_err();
    let named = json!([{"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}}]);
    for template in [
        json!({"Networks": [{"Target": "back", "DriverOpts": {"a": "b"}}]}),
        json!({"Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "zone"}}]}}),
        json!({"Resources": {"Reservations": {"GenericResources": named}}}),
    ] {
        let body = spec(json!({}), template);
        assert!(
            needs_upgrade(crate::docker::objects::services::encode_spec(body.as_bytes(), &store)),
            "{body}"
        );
    }
    for rest in
        [r#""Options":{"a":"b"}"#, r#""IPAM":{"Config":[{"Subnet":"10.8.0.0/16","IPRange":"10.8.1.0/24"}]}"#]
    {
        let body = format!(r#"{{"Name":"new","Driver":"overlay",{rest}}}"#);
        assert!(needs_upgrade(crate::docker::networks::encode_spec(body.as_bytes(), &store)), "{body}");
    }
}

#[tokio::test]
async fn legacy_networks_and_force_rotate_are_stored_only_at_version_2() {
    for (client, is_stored) in [(at_cluster_version_1(), false), (Client::manager(), true)] {
        client.post("/networks/create", r#"{"Name":"back","Driver":"overlay"}"#).await;
        client.post("/services/create", &spec(json!({"Networks": [{"Target": "back"}]}), json!({}))).await;
        assert_eq!(client.get("/services/web").await["Spec"]["Networks"].is_array(), is_stored);

        let mut swarm = client.get("/swarm").await;
        swarm["Spec"]["CAConfig"]["ForceRotate"] = json!(1);
        let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        client.post(&path, &swarm["Spec"].to_string()).await;
        assert_eq!(client.rotations.load(std::sync::atomic::Ordering::SeqCst), 1);
        assert_eq!(client.get("/swarm").await["Spec"]["CAConfig"]["ForceRotate"] == 1, is_stored);
    }
}
