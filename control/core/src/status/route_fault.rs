//! Decides why a route cannot serve, whatever the tasks of its service do. The rollout and the list of problems read it.

use mesh_model::object::Service;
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
        store
            .service_by_name(name)?
            .spec
            .is_stopped()
            .then_some(Self::StoppedAuthenticator(name))
    }

    /// Returns whether the route's authentication service has caused the fault. A route that names a port which the
    /// service did not have before its last change is itself to blame.
    pub fn is_of_authenticator(self, store: &Store) -> bool {
        match self {
            Self::Disabled(Disabled::Option(_) | Disabled::NoSecret(_)) => false,
            Self::Disabled(Disabled::NoAuthenticator(_)) | Self::StoppedAuthenticator(_) => true,
            Self::Disabled(Disabled::UnroutedAuthenticator { service, port }) => {
                let previous = store
                    .service_by_name(service)
                    .and_then(|it| it.previous_spec.as_ref());
                previous.is_some_and(|spec| spec.routing().ports().any(|it| it == port))
            }
        }
    }

    /// Returns a route that `service` is meant to serve or has broken as its authentication service, and its fault.
    pub(super) fn of_service(store: &'a Store, service: &'a Service) -> Option<(&'a Route, Self)> {
        let with_fault = |route| Some((route, Self::of(store, route)?));
        let routes = if service.spec.is_stopped() {
            &[][..]
        } else {
            &service.spec.routing().routes[..]
        };
        let own = routes.iter().filter_map(with_fault);
        let broken = store
            .routes_authenticated_by(service.spec.name.as_str())
            .filter_map(with_fault)
            .filter(|(_, fault)| fault.is_of_authenticator(store));
        own.chain(broken).next()
    }
}
