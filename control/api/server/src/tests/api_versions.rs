//! Tests of the differences between the versions of the Docker Engine API, which moby's API changelog lists.

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::routing::get;
use futures_util::StreamExt;
use mesh_api::percent_encode;
use mesh_model::image::architecture;
use serde_json::{Value, json};

use super::docker_node;
use super::fake_daemon::{Client, Membership};
use super::lines::Lines;

fn keys(object: &Value) -> Vec<&str> {
    object.as_object().unwrap().keys().map(String::as_str).collect()
}

#[tokio::test]
async fn disk_usage_has_fields_of_requested_version() {
    let client = Client::new(Membership::Outside);
    let volume = client.post("/volumes/create", r#"{"Name": "data"}"#).await;
    std::fs::write(
        format!("{}/file", volume["Mountpoint"].as_str().unwrap()),
        [1; 8192],
    )
    .unwrap();

    let older = client.get("/v1.51/system/df").await;
    assert_eq!(
        keys(&older),
        ["BuildCache", "Containers", "Images", "LayersSize", "Volumes"]
    );
    let size = &older["Volumes"][0]["UsageData"]["Size"];
    assert!(size.as_u64().unwrap() >= 8192, "{size}");

    let brief = client.get("/v1.52/system/df?type=volume").await;
    assert_eq!(keys(&brief), ["VolumeUsage", "Volumes"]);
    let summary = json!({"ActiveCount": 0, "TotalCount": 1, "Reclaimable": size, "TotalSize": size});
    assert_eq!(brief["VolumeUsage"], summary);

    let verbose = client.get("/v1.53/system/df?verbose=1").await;
    assert_eq!(
        keys(&verbose),
        ["BuildCacheUsage", "ContainerUsage", "ImageUsage", "VolumeUsage"]
    );
    assert_eq!(verbose["VolumeUsage"]["Items"], older["Volumes"]);
    assert_eq!(
        client
            .refusal("GET", "/system/df?type=volume&type=other", "")
            .await
            .0,
        400
    );
}

#[tokio::test]
async fn named_volumes_are_kept_by_default_in_every_version() {
    let client = Client::new(Membership::Outside);
    client.post("/volumes/create", r#"{"Name": "data"}"#).await;
    assert_eq!(
        client.post("/v1.42/volumes/prune", "").await["VolumesDeleted"],
        json!([])
    );
    assert_eq!(
        client.post("/v1.41/volumes/prune", "").await["VolumesDeleted"],
        json!([])
    );
}

#[tokio::test]
async fn unsupported_fields_of_newer_versions_are_rejected() {
    let client = Client::manager();
    let service = |resources: Value| {
        let template = json!({"ContainerSpec": {"Image": "app:1"}, "Resources": resources});
        json!({"Name": "web", "TaskTemplate": template})
    };
    for (path, body, field) in [
        ("/services/create", service(json!({"SwapBytes": 0})), "SwapBytes"),
        (
            "/services/create",
            service(json!({"MemorySwappiness": 0})),
            "MemorySwappiness",
        ),
        (
            "/volumes/create",
            json!({"Name": "data", "ClusterVolumeSpec": {}}),
            "ClusterVolumeSpec",
        ),
    ] {
        let (_, message) = client.refusal("POST", path, &body.to_string()).await;
        assert!(message.contains(field), "{message}");
    }
    client
        .post(
            "/services/create",
            &service(json!({"MemorySwappiness": -1})).to_string(),
        )
        .await;
}

#[tokio::test]
async fn networks_have_fields_of_requested_version() {
    let client = Client::manager();
    let ipam = json!({"Config": [{"Subnet": "10.8.0.0/24"}]});
    let network = json!({"Name": "back", "Driver": "overlay", "IPAM": ipam});
    client.post("/networks/create", &network.to_string()).await;
    let template = json!({"ContainerSpec": {"Image": "app:1"}, "Networks": [{"Target": "back"}]});
    client
        .post(
            "/services/create",
            &json!({"Name": "web", "TaskTemplate": template}).to_string(),
        )
        .await;

    let newest = client.get("/v1.52/networks/back?verbose=true").await;
    let counts = json!({"IPsInUse": 4, "DynamicIPsAvailable": 252});
    assert_eq!(newest["Status"]["IPAM"]["Subnets"]["10.8.0.0/24"], counts);
    assert_eq!(newest["Services"]["web"]["VIP"], "10.8.0.2");
    assert_eq!(newest["EnableIPv4"], true);
    let older = client.get("/v1.47/networks/back").await;
    assert!(
        ["Status", "Services", "EnableIPv4"]
            .iter()
            .all(|field| older.get(field).is_none()),
        "{older}"
    );

    let spec = &client.get("/v1.24/services").await[0]["Spec"];
    assert_eq!(spec["Networks"][0]["Target"], newest["Id"]);
}

#[tokio::test]
async fn event_stream_has_negotiated_content_type() {
    let client = Client::manager();
    let of_docker = "application/jsonl, application/x-ndjson;q=0.9, application/json-seq;q=0.5";
    for (version, accept, expected, first_byte) in [
        ("1.51", "*/*", "application/json", b'{'),
        ("1.53", "*/*", "application/jsonl", b'{'),
        ("1.53", of_docker, "application/jsonl", b'{'),
        (
            "1.52",
            "application/jsonl;q=0, application/x-ndjson",
            "application/x-ndjson",
            b'{',
        ),
        (
            "1.52",
            "application/jsonl;q=0.1, application/json-seq",
            "application/json-seq",
            0x1e,
        ),
    ] {
        let request = Request::get(format!("/v{version}/events")).header("accept", accept);
        let response = client.send_request(request.body(Body::empty()).unwrap()).await;
        assert_eq!(response.headers()["content-type"], expected, "{accept}");
        let secret = json!({"Name": format!("s{}", accept.len() + expected.len()), "Data": "YQ=="});
        client.post("/secrets/create", &secret.to_string()).await;
        let event = response
            .into_body()
            .into_data_stream()
            .next()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(event[0], first_byte, "{accept}");
    }
}

#[tokio::test]
async fn engine_events_get_fields_of_older_versions() {
    let client = Client::manager();
    let event =
        json!({"Type": "container", "Action": "start", "Actor": {"ID": "c", "Attributes": {"image": "app"}}});
    let engine = Router::new().route("/_ping", get(async || [("api-version", "1.53")]));
    docker_node::serve(
        &client,
        engine.route("/events", get(async move || format!("{event}\n"))),
    );
    let event: Value = Lines::open(&client, "/v1.41/events").await.next().await.unwrap();
    assert_eq!(
        [&event["id"], &event["status"], &event["from"]],
        ["c", "start", "app"]
    );
}

/// Tests that import an image. They need root to set the owners of its files.
mod needs_root {
    use super::*;
    use crate::tests::images::import;

    #[tokio::test]
    async fn images_have_fields_of_requested_version() {
        let client = Client::new(Membership::Outside);
        assert_eq!(import(&client, "").await, StatusCode::OK);
        let newest = &client.get("/v1.53/images/json?shared-size=1").await[0];
        assert_eq!([&newest["Containers"], &newest["SharedSize"]], [0, 0]);
        assert_eq!(newest["RepoTags"], json!([]));
        let older = &client.get("/v1.42/images/json").await[0];
        assert_eq!(older["RepoTags"], json!(["<none>:<none>"]));
        assert_eq!(older["VirtualSize"], newest["Size"]);

        let path = format!("images/{}/json", newest["Id"].as_str().unwrap());
        assert_eq!(client.get(&format!("/v1.52/{path}")).await["Config"], json!({}));
        let config = &client.get(&format!("/v1.51/{path}")).await["Config"];
        assert_eq!(config.get("Env"), Some(&Value::Null));
        assert_eq!(config.get("Tty"), None);
        let oldest = client.get(&format!("/v1.24/{path}")).await;
        assert_eq!(oldest["Config"]["Tty"], false);
        assert_eq!(oldest["ContainerConfig"]["User"], "");
    }

    #[tokio::test]
    async fn images_are_filtered_by_age() {
        let client = Client::new(Membership::Outside);
        import(&client, "repo=app").await;
        for (name, value, count) in [
            ("until", "1h", 0),
            ("until", "2500-01-01T00:00:00Z", 1),
            ("since", "app", 0),
            ("before", "app", 0),
        ] {
            let filters = percent_encode(&json!({name: [value]}).to_string());
            let found = client.get(&format!("/images/json?filters={filters}")).await;
            assert_eq!(found.as_array().unwrap().len(), count, "{name}={value}");
        }
        assert_eq!(client.get("/v1.24/images/json?filter=other").await, json!([]));
    }

    #[tokio::test]
    async fn removing_other_platform_keeps_image() {
        let client = Client::new(Membership::Outside);
        import(&client, "repo=app").await;
        let platform = |name: &str| percent_encode(&json!({"os": "linux", "architecture": name}).to_string());
        let removal = format!("/images/app?platforms={}", platform("s390x"));
        let (_, message) = client.refusal("DELETE", &removal, "").await;
        assert!(message.contains("not for linux/s390x"), "{message}");
        assert!(!import(&client, "platform=linux/s390x").await.is_success());
        let own = platform(architecture(std::env::consts::ARCH));
        client.get(&format!("/images/app/json?platform={own}")).await;
    }
}
