//! Confines a deployer to the routes of its stacks. [`mesh_core::command::stack::deployer`] limits what it may deploy.

use axum::extract::Request;
use axum::http::HeaderValue;
use mesh_api::engine::filter::Filters;
use mesh_api::percent_encode;
use mesh_core::store::Store;
use mesh_model::label::STACK;
use mesh_node_service::exec::sessions::ExecId;

use super::denied;
use crate::docker::containers::logged_tasks;
use crate::error::ApiError;
use crate::http::extract::{DeployerStacks, IsDeployer, Params, RawPath};
use crate::routing::route::{Route, Scope};

/// Fails unless the deployer of `stacks` may send `request`. Marks the request, and limits a list to those stacks.
pub fn admit(store: &Store, stacks: &[String], route: &Route, request: &mut Request) -> Result<(), ApiError> {
    let name = RawPath::decode(request.extensions())?;
    let is_own = |stack: &str| stacks.iter().any(|it| it == stack);
    let owns = |id| {
        store
            .service(id)
            .and_then(|it| it.spec.stack())
            .is_some_and(is_own)
    };
    let is_allowed = match route.deployer {
        None => false,
        Some(Scope::Public) => true,
        // A filter can name only one stack, so the handlers limit the lists of a deployer that has several.
        Some(Scope::Filtered) => match stacks {
            [stack] => add_filter(stack, request).map(|()| true)?,
            _ => true,
        },
        Some(Scope::OwnStack) => is_own(&name),
        Some(Scope::OwnRun) => {
            let of_exec = || Some(store.task(name.parse::<ExecId>().ok()?.task)?.service);
            let service = of_exec()
                .or_else(|| name.parse().ok())
                .and_then(|id| store.service(id));
            service
                .and_then(|it| it.spec.one_off_of())
                .is_some_and(|(stack, _)| is_own(stack))
        }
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
            "{} {} requires the admin role; a deployer can only deploy, roll back and inspect its stack, {}",
            request.method(),
            request.uri().path(),
            stacks.join(" or ")
        )));
    }
    request
        .headers_mut()
        .insert(IsDeployer::HEADER, HeaderValue::from_static("1"));
    if stacks.len() > 1 {
        let names =
            HeaderValue::from_str(&stacks.join(",")).map_err(|_| denied("the name of a stack is invalid"))?;
        request.headers_mut().insert(DeployerStacks::HEADER, names);
    }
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
