//! Tests what the server adds to the request for a stack: images, labels, update settings and networks.

use mesh_api::label::REUSE_ANONYMOUS_VOLUMES;
use serde_json::{Value, json};

use super::fake_daemon::Client;

const DEPLOY: &str = "/mesh/v1/stacks/shop/deploy";
const PLAN: &str = "/mesh/v1/stacks/shop/plan";
const IMAGE: &str = "127.0.0.1:1/app:1";

fn pinned() -> String {
    format!("{IMAGE}@sha256:{}", "a".repeat(64))
}

fn service(name: &str, image: &str) -> Value {
    json!({"Name": name, "Labels": {"com.docker.stack.image": IMAGE}, "TaskTemplate": {"ContainerSpec": {"Image": image}}})
}

/// Returns a client of a cluster in which `shop_web` runs the [`pinned`] image.
async fn deployed() -> Client {
    let client = Client::manager();
    let request = json!({"Services": [service("shop_web", &pinned())]});
    client.post(DEPLOY, &request.to_string()).await;
    client
}

async fn spec(client: &Client, name: &str) -> Value {
    client.get(&format!("/services/{name}")).await["Spec"].take()
}

async fn image(client: &Client, name: &str) -> Value {
    spec(client, name).await["TaskTemplate"]["ContainerSpec"]["Image"].take()
}

#[tokio::test]
async fn unchanged_image_name_keeps_its_digest_unless_it_is_refreshed() {
    for resolves in [true, false] {
        let client = deployed().await;
        let lookup = json!({"Resolve": resolves, "Refresh": false});
        let request = json!({"Services": [service("shop_web", IMAGE)], "Images": {"shop_web": lookup}});
        client.post(DEPLOY, &request.to_string()).await;
        assert_eq!(image(&client, "shop_web").await, pinned());
    }
}

#[tokio::test]
async fn generated_image_name_is_never_pulled() {
    let facts = json!({"BuildContext": "a", "HasGeneratedImageName": true});
    let request = json!({"Services": [service("shop_web", IMAGE)], "Facts": {"shop_web": facts}});
    let (_, message) = Client::manager()
        .refusal("POST", DEPLOY, &request.to_string())
        .await;
    assert!(message.contains("has no image yet; add --build"), "{message}");
}

#[tokio::test]
async fn new_service_gets_the_build_that_the_stack_runs() {
    let client = deployed().await;
    let facts = json!({"BuildContext": "a"});
    let request = json!({"Services": [service("shop_web", IMAGE), service("shop_worker", IMAGE)],
        "Facts": {"shop_web": facts, "shop_worker": facts}});
    let plan = client.post(DEPLOY, &request.to_string()).await;
    for name in ["shop_web", "shop_worker"] {
        assert_eq!(image(&client, name).await, pinned());
    }
    assert_eq!(
        plan["Warnings"],
        json!(["Service shop_worker gets the built image of shop_web"])
    );
}

#[tokio::test]
async fn images_of_a_stack_that_does_not_run_are_not_promoted() {
    let client = deployed().await;
    let request = json!({"Services": [service("live_web", IMAGE)], "ImagesFrom": "shop"});
    let (_, message) = client
        .refusal("POST", "/mesh/v1/stacks/live/deploy", &request.to_string())
        .await;
    assert!(message.contains("its images are not tested"), "{message}");
}

#[tokio::test]
async fn dialect_sets_labels_and_defaults_but_never_leaves_anonymous_volumes_behind() {
    let client = Client::manager();
    let mut web = service("shop_web", &pinned());
    web["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
    for (dialect, label, order) in [
        ("compose", json!("compose"), "start-first"),
        ("swarm", Value::Null, "stop-first"),
    ] {
        let request = json!({"Services": [web], "Dialect": dialect, "DeclaresVersion3": true});
        client.post(DEPLOY, &request.to_string()).await;
        let spec = client.get("/services/shop_web?insertDefaults=1").await["Spec"].take();
        assert_eq!(spec["Labels"]["mesh.stack-dialect"], label);
        assert_eq!(spec["Labels"][REUSE_ANONYMOUS_VOLUMES], "on");
        assert_eq!(spec["UpdateConfig"]["Order"], order);
    }
}

#[tokio::test]
async fn plan_warns_about_routes_whose_authentication_service_is_pruned() {
    let client = Client::manager();
    let mut web = service("shop_web", &pinned());
    web["Labels"] = json!({"mesh.http": "a.example:80", "mesh.route.forward-auth": "http://old:80/"});
    let request = json!({"Services": [web, service("shop_old", &pinned())]});
    client.post(DEPLOY, &request.to_string()).await;
    let warning = "service shop_old, route a.example of service shop_web";
    let plan = client
        .post(
            PLAN,
            &json!({"Services": [web], "Options": {"Prune": true}}).to_string(),
        )
        .await;
    assert!(plan["TrafficNotes"].to_string().contains(warning), "{plan}");
}
