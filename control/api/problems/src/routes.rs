//! Finds the routes that no gateway serves. `services.rs` adds those without a backend.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::status::Severity::Critical;
use mesh_api::status::{Problem, ProblemKind as Kind, Subject, SubjectKind};
use mesh_core::features::gateway;
use mesh_core::features::routes::{Disabled, disabled_reason, no_gateway_warning};
use mesh_core::store::Store;
use mesh_model::route::Route;
use mesh_model::spec::ServiceMode;
use mesh_traffic::Party;

use crate::finding::Finding;
use crate::nodes;

fn problem(cause: impl Into<String>) -> Problem {
    Problem::new(Kind::Route, Critical, cause, "meshctl route ls")
}

fn all(store: &Store) -> impl Iterator<Item = &Route> {
    let routes = store.route_hosts().flat_map(|host| store.host_routes(host));
    routes.map(|(_, route)| route)
}

pub fn find(store: &Store) -> Vec<Finding> {
    let mut found = Vec::from_iter(no_gateway_warning(store).map(|it| Finding::from(problem(it))));
    let gateways: Vec<_> = gateway::gateway_nodes(store).collect();
    if store.has_gateway()
        && !gateways.is_empty()
        && gateways.iter().all(|it| it.status.state.is_down_or_left())
    {
        let finding = Finding::from(problem("every node that runs the gateway is down"));
        found.push(finding.caused_by(gateways.iter().map(|node| nodes::subject(node))));
    }
    let mut shared = BTreeMap::new();
    for route in all(store) {
        let Some((cause, of_service)) = fault(store, route) else {
            continue;
        };
        let own = Finding::cause(problem(cause).of(SubjectKind::Route.named(route)));
        found.push(own.caused_by(of_service.iter().map(|it| it.subject.clone())));
        shared.extend(of_service.map(|it| (it.subject.clone(), it)));
    }
    found.extend(shared.into_values().map(Finding::cause));
    found
}

/// Describes why `route` cannot serve. Also returns the problem of its authentication service, if that is the reason.
fn fault(store: &Store, route: &Route) -> Option<(String, Option<Problem>)> {
    if let Some(reason) = disabled_reason(store, route) {
        return Some((format!("is disabled: {reason}"), shared_cause(reason)));
    }
    let name = &route.options.forward_auth.as_ref()?.service;
    let is_stopped = store.service_by_name(name)?.spec.mode == ServiceMode::Replicated { replicas: 0 };
    is_stopped.then(|| {
        let cause = "is scaled to 0, but routes use it for forward-auth";
        let shared = Problem::new(
            Kind::Route,
            Critical,
            cause,
            format!("meshctl service scale {name}=1"),
        );
        (
            format!("responds with status 503, because the authentication service {name} is scaled to 0"),
            Some(shared.of(SubjectKind::Service.named(name))),
        )
    })
}

/// Returns the problem of the authentication service that disables all of its routes, if that is the `reason`.
fn shared_cause(reason: Disabled<'_>) -> Option<Problem> {
    let (service, cause, next) = match reason {
        Disabled::Option(_) | Disabled::NoSecret(_) => return None,
        Disabled::NoAuthenticator(service) => (
            service,
            "does not exist, but routes use it for forward-auth".to_owned(),
            "deploy the service again, or remove the option from the routes".to_owned(),
        ),
        Disabled::UnroutedAuthenticator { service, port } => (
            service,
            format!("has no route to port {port}, which other routes use for forward-auth"),
            format!("give service {service} a route to port {port}"),
        ),
    };
    Some(Problem::new(Kind::Route, Critical, cause, next).of(SubjectKind::Service.named(service)))
}

/// Removes the reports of the nodes' gateways about routes that [`find`] already lists as disabled.
pub fn remove_repeats(store: &Store, findings: &mut Vec<Finding>) {
    let disabled: BTreeSet<_> = all(store)
        .filter(|route| disabled_reason(store, route).is_some())
        .map(|route| SubjectKind::Route.named(route))
        .collect();
    findings
        .retain(|it| it.problem.kind != Kind::Gateway || !it.causes.iter().any(|it| disabled.contains(it)));
}

/// Returns, for each route in the service map, the subjects whose problems make its requests fail before they reach
/// its service.
pub fn upstream_causes(store: &Store) -> BTreeMap<Party, Vec<Subject>> {
    let causes = |route: &Route| {
        let own = disabled_reason(store, route).map(|_| SubjectKind::Route.named(route));
        let auth = route.options.forward_auth.as_ref();
        let auth = auth.map(|it| SubjectKind::Service.named(&it.service));
        (
            Party::route(&route.to_string()),
            own.into_iter().chain(auth).collect(),
        )
    };
    all(store).map(causes).collect()
}
