//! Decides why a route cannot serve, whatever the tasks of its service do. The rollout and the list of problems read it.

use mesh_model::object::Service;
use mesh_model::spec::ServiceMode;
use mesh_route::Route;

use crate::features::routes::{Disabled, disabled_reason};
use crate::store::Store;

/// The reason why a route responds with status 503. Its text follows the route's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RouteFault<'a> {
    #[error("is disabled: {0}")]
    Disabled(Disabled<'a>),
    #[error("responds with status 503, because the authentication service {0} is scaled to 0")]
    StoppedAuthenticator(&'a str),
}

impl<'a> RouteFault<'a> {
    pub fn of(store: &Store, route: &'a Route) -> Option<Self> {
        if let Some(reason) = disabled_reason(store, route) {
            return Some(Self::Disabled(reason));
        }
        let name = &route.options.forward_auth.as_ref()?.service;
        let is_stopped = store.service_by_name(name)?.spec.mode == ServiceMode::Replicated { replicas: 0 };
        is_stopped.then_some(Self::StoppedAuthenticator(name))
    }

    /// Returns a route that `service` has or has broken as its authentication service, and the route's fault.
    pub(super) fn of_service(store: &'a Store, service: &'a Service) -> Option<(&'a Route, Self)> {
        let with_fault = |route| Some((route, Self::of(store, route)?));
        let own = service.spec.routing().routes.iter().filter_map(with_fault);
        let broken = store
            .routes_authenticated_by(service.spec.name.as_str())
            .filter_map(with_fault)
            .filter(|(_, fault)| {
                !matches!(fault, Self::Disabled(Disabled::Option(_) | Disabled::NoSecret(_)))
            });
        own.chain(broken).next()
    }
}
