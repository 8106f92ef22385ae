//! Confines a deployer to the routes of its stack. [`mesh_core::command::stack::deployer`] limits what it may deploy.

use axum::extract::Request;
use axum::http::HeaderValue;
use mesh_api::engine::filter::Filters;
use mesh_api::percent_encode;
use mesh_core::store::Store;
use mesh_model::label::STACK;

use super::denied;
use crate::docker::containers::logged_tasks;
use crate::error::ApiError;
use crate::http::extract::{IsDeployer, Params, RawPath};
use crate::routing::route::{Route, Scope};

/// Fails unless the deployer of `stack` may send `request`. Marks the request, and limits a list to that stack.
pub fn admit(store: &Store, stack: &str, route: &Route, request: &mut Request) -> Result<(), ApiError> {
    let name = RawPath::decode(request.extensions())?;
    let owns = |id| store.service(id).is_some_and(|it| it.spec.stack() == Some(stack));
    let is_allowed = match route.deployer {
        None => false,
        Some(Scope::Public) => true,
        Some(Scope::Filtered) => add_filter(stack, request).map(|()| true)?,
        Some(Scope::OwnStack) => name == stack,
        Some(Scope::OwnService) => store.find_service(&name).is_ok_and(|it| owns(it.id)),
        Some(Scope::OwnTask) => {
            let task = store
                .find_task(&name)
                .ok()
                .cloned()
                .or_else(|| logged_tasks::find(&name));
            task.is_some_and(|it| owns(it.service))
        }
    };
    if !is_allowed {
        return Err(denied(&format!(
            "{} {} requires the admin role; a deployer can only deploy, roll back and inspect its stack, {stack}",
            request.method(),
            request.uri().path()
        )));
    }
    request
        .headers_mut()
        .insert(IsDeployer::HEADER, HeaderValue::from_static("1"));
    Ok(())
}

/// Builds a new query, so that nothing in the client's query can hide the filter.
fn add_filter(stack: &str, request: &mut Request) -> Result<(), ApiError> {
    let params = Params::of(request.uri());
    let mut filters = Filters::parse(params.text("filters"))?;
    filters.add("label", &format!("{STACK}={stack}"));
    let flags = ["status", "obstacles"]
        .map(|name| format!("&{name}={}", params.flag(name)))
        .concat();
    let uri = format!(
        "{}?filters={}{flags}",
        request.uri().path(),
        percent_encode(&filters.to_json())
    );
    *request.uri_mut() = uri
        .parse()
        .map_err(|_| ApiError::field("filters", "they are too long"))?;
    Ok(())
}
