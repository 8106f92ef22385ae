//! Converts JSON responses for clients that use an older version of the Docker Engine API.
//!
//! The handlers respond in the newest version. [`CHANGES`] follows `api/docs/CHANGELOG.md` of moby. It omits most
//! fields that a version has added, because older clients ignore those.

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use serde_json::{Value, json};

use super::route::Route;
use crate::error::ApiError;
use crate::http::next::Next;
use crate::http::version::ClientVersion;

/// Maximum size of a response that can be converted, in bytes.
const JSON_MAX: usize = 64 << 20;

/// A change of the API that concerns the responses of some `GET` routes.
struct Change {
    /// The version that made the change is `1.minor`.
    minor: u16,
    paths: &'static [&'static str],
    /// Reverts the change in the response, or in each item of a list.
    revert: fn(&mut Value),
}

const IMAGE: &str = "/images/{*name}/json";
const IMAGES: &str = "/images/json";

static CHANGES: [Change; 10] = [
    Change {
        minor: 52,
        paths: &["/networks/{id}"],
        revert: remove_status,
    },
    Change {
        minor: 52,
        paths: &[IMAGE],
        revert: add_unset_image_settings,
    },
    Change {
        minor: 50,
        paths: &[IMAGE],
        revert: add_container_settings,
    },
    Change {
        minor: 48,
        paths: &["/networks", "/networks/{id}"],
        revert: remove_enable_ipv4,
    },
    Change {
        minor: 45,
        paths: &[IMAGE],
        revert: add_build_container,
    },
    Change {
        minor: 44,
        paths: &[IMAGE],
        revert: add_zero_creation_time,
    },
    Change {
        minor: 44,
        paths: &[IMAGE, IMAGES],
        revert: add_virtual_size,
    },
    Change {
        minor: 44,
        paths: &["/system/df"],
        revert: add_virtual_sizes,
    },
    Change {
        minor: 43,
        paths: &[IMAGES],
        revert: add_placeholder_names,
    },
    Change {
        minor: 25,
        paths: &["/services", "/services/{id}"],
        revert: add_service_networks,
    },
];

/// Serves a request, and reverts the changes that are newer than the client's version.
pub async fn serve(route: &Route, request: Request, next: Next<'_>) -> Result<Response, ApiError> {
    let version = ClientVersion::of(request.extensions());
    let is_newer = |change: &&Change| version.is_before(change.minor) && change.paths.contains(&route.path);
    let changes: Vec<&Change> = CHANGES.iter().filter(is_newer).collect();
    let is_read = request.method() == Method::GET;
    let response = next.run(request).await;
    if changes.is_empty() || !is_read || response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let text = to_bytes(body, JSON_MAX).await.map_err(cannot_convert)?;
    let mut document: Value = serde_json::from_slice(&text).map_err(cannot_convert)?;
    for change in changes {
        for_each_object(&mut document, change.revert);
    }
    parts.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(parts, document.to_string().into()))
}

fn cannot_convert(error: impl std::fmt::Display) -> ApiError {
    let message = format!("cannot convert the response to the client's API version: {error}");
    ApiError::Cluster {
        message,
        retry: false,
    }
}

fn for_each_object(value: &mut Value, change: fn(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().filter(|item| item.is_object()).for_each(change),
        Value::Object(_) => change(value),
        _ => {}
    }
}

/// Sets each of the fields `names` that the object `value` lacks to `default`.
fn add_missing(value: &mut Value, names: &[&str], default: &Value) {
    let Some(fields) = value.as_object_mut() else {
        return;
    };
    for name in names {
        fields.entry(*name).or_insert_with(|| default.clone());
    }
}

fn remove(value: &mut Value, name: &str) {
    if let Some(fields) = value.as_object_mut() {
        fields.remove(name);
    }
}

fn remove_status(network: &mut Value) {
    remove(network, "Status");
}

fn remove_enable_ipv4(network: &mut Value) {
    remove(network, "EnableIPv4");
}

fn add_unset_image_settings(image: &mut Value) {
    add_missing(image, &["DockerVersion"], &json!(""));
    let config = &mut image["Config"];
    if config.is_null() {
        *config = json!({});
    }
    add_missing(
        config,
        &["Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "Volumes"],
        &Value::Null,
    );
    add_missing(config, &["User", "WorkingDir"], &json!(""));
}

fn add_container_settings(image: &mut Value) {
    let flags = [
        "AttachStderr",
        "AttachStdin",
        "AttachStdout",
        "OpenStdin",
        "StdinOnce",
        "Tty",
    ];
    add_missing(&mut image["Config"], &flags, &json!(false));
    add_missing(
        &mut image["Config"],
        &["Domainname", "Hostname", "Image"],
        &json!(""),
    );
}

/// Describes the container that built the image as empty, as Docker does for an image from `BuildKit`.
fn add_build_container(image: &mut Value) {
    let mut unset = json!({});
    add_unset_image_settings(&mut unset);
    add_container_settings(&mut unset);
    image["Container"] = json!("");
    image["ContainerConfig"] = unset["Config"].take();
}

fn add_zero_creation_time(image: &mut Value) {
    if image["Created"] == "" {
        image["Created"] = json!("0001-01-01T00:00:00Z");
    }
}

fn add_virtual_size(image: &mut Value) {
    image["VirtualSize"] = image["Size"].clone();
}

fn add_virtual_sizes(usage: &mut Value) {
    if let Some(images) = usage.get_mut("Images") {
        for_each_object(images, add_virtual_size);
    }
}

fn add_placeholder_names(image: &mut Value) {
    if image["RepoTags"] == json!([]) && image["RepoDigests"] == json!([]) {
        image["RepoTags"] = json!(["<none>:<none>"]);
        image["RepoDigests"] = json!(["<none>@<none>"]);
    }
}

fn add_service_networks(service: &mut Value) {
    if let Some(networks) = service.pointer("/Spec/TaskTemplate/Networks").cloned() {
        add_missing(&mut service["Spec"], &["Networks"], &networks);
    }
}
