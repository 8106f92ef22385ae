//! Finds routes that bypass the [`ACCESS_OPTIONS`] of a route around them.

use mesh_model::label::{self, ACCESS_OPTIONS, OFF, is_access_option, option_for};
use mesh_model::spec::ServiceSpec;
use mesh_route::Route;

use super::{covering, invalid, restriction};
use crate::command::refusal::Refusal;
use crate::store::Store;

/// Returns the labels of `spec` that turn an access option on.
pub(crate) fn restrictions(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.labels
        .iter()
        .filter(|(key, value)| is_access_option(key) && *value != OFF)
}

/// Returns those of `routes` whose wildcard covers the exact host of `route`.
fn wildcards<'a>(routes: &'a [Route], route: &Route) -> impl Iterator<Item = &'a Route> + use<'a> {
    let wildcard = route.host.wildcard().filter(|it| *it != route.host);
    routes
        .iter()
        .filter(move |it| Some(&it.host) == wildcard.as_ref())
}

/// Returns the routes of `spec` around `route`, innermost first: a wildcard route with a closer path, and the route that
/// would receive the requests of `route` if it did not exist.
fn enclosing<'a>(spec: &'a ServiceSpec, route: &'a Route) -> impl Iterator<Item = &'a Route> {
    let routes = &spec.routing().routes;
    let others = routes
        .iter()
        .filter(|it| it.host != route.host || it.path != route.path);
    let outer = covering(others, &route.host, &route.path);
    let depth = |route: Option<&Route>| route.map(|it| it.path.as_str().len());
    let wildcard = covering(wildcards(routes, route), &route.host, &route.path);
    wildcard
        .filter(|_| depth(wildcard) > depth(outer))
        .into_iter()
        .chain(outer)
}

/// Finds a restricted wildcard route whose path a wider exact route serves without the restriction. Returns the wildcard
/// route, and the exact route narrowed to that path.
fn shadowed(spec: &ServiceSpec) -> Option<(&Route, Route)> {
    restrictions(spec).next()?;
    let routes = &spec.routing().routes;
    let value = |option, route| restriction(spec, option, route).map(|(_, value)| value);
    routes
        .iter()
        .filter(|it| it.options.redirect.is_none())
        .find_map(|exact| {
            let wildcard = wildcards(routes, exact).find(|it| {
                it.path != exact.path
                    && covering(routes, &exact.host, &it.path) == Some(exact)
                    && ACCESS_OPTIONS
                        .iter()
                        .any(|option| value(option, it).is_some_and(|own| Some(own) != value(option, exact)))
            })?;
            Some((
                wildcard,
                Route {
                    path: wildcard.path.clone(),
                    ..exact.clone()
                },
            ))
        })
}

/// Finds a restriction of `owner` around `route` that `spec` neither shares nor explicitly replaces for that route.
/// Returns the key of the missing label, the restriction's value and the restricted route.
fn gap(owner: &ServiceSpec, spec: &ServiceSpec, route: &Route) -> Option<(String, String, String)> {
    restrictions(owner).next()?;
    enclosing(owner, route)
        .flat_map(|it| ACCESS_OPTIONS.map(|option| (it, option)))
        .find_map(|(outer, option)| {
            let (key, value) = (format!("{option}@{route}"), restriction(owner, option, outer)?.1);
            let is_missing = !spec.labels.contains_key(&key)
                && spec.labels.get(option) != Some(value)
                && (option != label::FORWARD_AUTH_HEADERS || route.options.forward_auth.is_some());
            is_missing.then(|| (key, value.clone(), outer.to_string()))
        })
}

/// Fails if a route would silently open a part of another route of `spec`.
pub(crate) fn check_nested(spec: &ServiceSpec) -> Result<(), Refusal> {
    if let Some((wildcard, missing)) = shadowed(spec) {
        let reason = format!(
            "the routes of {} win over the restricted route {wildcard}, and so would open its path; add the route \
             {missing}:{} and restrict it too",
            missing.host, wildcard.port
        );
        return Err(Refusal::invalid("route", reason));
    }
    let Some((key, value, outer)) = spec
        .routing()
        .routes
        .iter()
        .find_map(|route| gap(spec, spec, route))
    else {
        return Ok(());
    };
    let reason = format!(
        "the route lies inside the restricted route {outer}; set this label to {value:?}, or to {OFF:?} to open it"
    );
    Err(invalid(&key, reason))
}

/// Describes a missing restriction where `route` of `spec` lies inside a route of another service, or around one.
pub(super) fn nested_in_other(store: &Store, spec: &ServiceSpec, route: &Route) -> Option<String> {
    let describe = |owner: &ServiceSpec, spec, route: &Route| {
        let (key, _, outer) = gap(owner, spec, route)?;
        Some(format!(
            "route {route} lies inside the restricted route {outer} of service {}, but lacks {key}",
            owner.name
        ))
    };
    let covered = route
        .host
        .is_wildcard()
        .then(|| store.route_hosts())
        .into_iter()
        .flatten();
    let covered = covered
        .filter(|it| it.wildcard().as_ref() == Some(&route.host))
        .flat_map(|it| store.host_routes(it));
    let mut others = store
        .candidate_routes(&route.host)
        .chain(covered)
        .filter(|(it, _)| it.spec.name != spec.name);
    others.find_map(|(other, its)| {
        describe(&other.spec, spec, route).or_else(|| describe(spec, &other.spec, its))
    })
}

/// Describes a restricted route of `old` whose path `new` serves without the restriction, through its new route `added`.
pub(super) fn bypass(old: &ServiceSpec, new: &ServiceSpec, added: &Route) -> Option<String> {
    let others = old
        .routing()
        .routes
        .iter()
        .filter(|it| it.host != added.host && it.port == added.port);
    others
        .flat_map(|it| ACCESS_OPTIONS.map(|option| (it, option)))
        .find_map(|(route, option)| {
            restriction(old, option, route)?;
            let is_open = option_for(&new.labels, option, &added.to_string()).is_none()
                && covering(&new.routing().routes, &added.host, &route.path) == Some(added)
                && added.options.redirect.is_none();
            is_open.then(|| format!("route {added} reaches the same paths as {route}, but without {option}"))
        })
}
