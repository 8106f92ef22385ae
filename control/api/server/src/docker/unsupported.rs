//! Error handlers for API endpoints that are not supported, or that need a Docker Engine when the node has none.

use axum::http::{Method, Uri};

use crate::error::ApiError;

pub async fn container() -> ApiError {
    let reason = "this operation is not supported on a container that belongs to a service; use `meshctl service \
         update`, `meshctl logs` or `meshctl exec`";
    ApiError::NoEngine { reason }
}

pub async fn changes() -> ApiError {
    let reason = "diff and export are not supported for this container: inspect its files with `docker exec`, or \
         copy them with `docker cp TASK:/PATH .`";
    ApiError::NoEngine { reason }
}

pub async fn needs_engine() -> ApiError {
    let reason = "this operation needs a Docker Engine, which this node does not use: run it against Docker \
         directly, or on a node with the Docker runtime";
    ApiError::NoEngine { reason }
}

pub async fn plugin() -> ApiError {
    ApiError::NoEngine {
        reason: "plugins need a Docker Engine, which this node does not use",
    }
}

pub async fn build() -> ApiError {
    let reason = "building images needs a Docker Engine, which this node does not use: build with Docker itself, \
                  then bring the image to any node with `docker save IMAGE | meshctl image load`";
    ApiError::NoEngine { reason }
}

pub async fn commit() -> ApiError {
    let reason = "committing a container needs a Docker Engine, which this node does not use: create the image \
         from a tar archive with `meshctl image import`";
    ApiError::NoEngine { reason }
}

pub async fn connect() -> ApiError {
    let what = "changing the networks of an existing container (use `docker run --network NAME` instead)";
    ApiError::NotImplemented {
        what: what.to_owned(),
    }
}

pub async fn unknown(method: Method, uri: Uri) -> ApiError {
    ApiError::NoEndpoint {
        method: method.to_string(),
        path: uri.path().to_owned(),
    }
}
