//! Tests that request bodies captured from Docker CLI 28.2 survive decoding and encoding, apart from empty fields.

use mesh_api::decode::decode;
use mesh_api::engine::is_empty_value;
use mesh_api::engine::network::NetworkCreate;
use mesh_api::engine::node::NodeSpec;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::engine::swarm::{InitRequest, JoinRequest, SwarmSpec};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Removes empty JSON fields recursively and rounds floats to `f32`. A field named `Global` is kept even if it is
/// empty, because its presence selects the global service mode.
fn normalize(value: &Value) -> Value {
    match value {
        Value::Object(fields) => Value::Object(
            fields
                .iter()
                .filter(|(key, value)| key.as_str() == "Global" || !is_empty_value(value))
                .map(|(key, value)| (key.clone(), normalize(value)))
                .collect(),
        ),
        Value::Array(items) => Value::Array(items.iter().map(normalize).collect()),
        Value::Number(number) => {
            // Compare ratios at `f32` precision, which is what the API types use.
            #[allow(clippy::cast_possible_truncation)]
            let short = number
                .as_f64()
                .filter(|_| number.is_f64())
                .map(|wide| wide as f32);
            short.map_or_else(|| value.clone(), |short| Value::String(short.to_string()))
        }
        other => other.clone(),
    }
}

fn round_trips<T: Serialize + DeserializeOwned>(file: &str) {
    let path = format!("{}/tests/captured/{file}.json", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read(&path).expect(&path);
    let sent: Value = serde_json::from_slice(&text).expect(file);
    let model: T = decode(&text).unwrap_or_else(|error| panic!("{file}: {error}"));
    let back = serde_json::to_value(&model).expect(file);
    assert_eq!(normalize(&back), normalize(&sent), "{file}");
}

#[test]
fn captured_service_specs_are_unchanged_after_decoding_and_encoding() {
    for file in [
        "service-create-1",
        "service-create-2",
        "service-create-3",
        "service-create-4",
    ] {
        round_trips::<ServiceSpec>(file);
    }
    round_trips::<ServiceSpec>("service-update-1");
    round_trips::<ServiceSpec>("service-update-2");
}

#[test]
fn node_and_network_and_swarm_requests_survive_json_round_trip() {
    round_trips::<NodeSpec>("node-update-1");
    round_trips::<NodeSpec>("node-update-2");
    round_trips::<NetworkCreate>("network-create-1");
    round_trips::<NetworkCreate>("network-create-2");
    round_trips::<InitRequest>("swarm-init-1");
    round_trips::<JoinRequest>("swarm-join-1");
    round_trips::<SwarmSpec>("swarm-update-1");
    round_trips::<SwarmSpec>("swarm-update-2");
    round_trips::<InitRequest>("swarm-init-2");
    round_trips::<SwarmSpec>("swarm-update-3");
}

#[test]
fn json_normalization_does_not_hide_missing_field() {
    let sent: Value = serde_json::json!({"TaskTemplate": {"ContainerSpec": {"Image": "a", "Healthcheck": {"Test": ["NONE"]}}}});
    let lossy: Value = serde_json::json!({"TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
    assert_ne!(normalize(&sent), normalize(&lossy));
}
