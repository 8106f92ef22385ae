//! Keeps the [`ACCESS_OPTIONS`] of routes in updates and rollbacks, so that only an explicit request opens a route.

use mesh_route::{Route, Scheme};

use super::{covering, invalid, restriction};
use crate::label::{
    self, ACCESS_OPTIONS, Labels, OFF, STACK, UNSET, is_access_option, option_for, route_option,
};
use crate::refusal::Refusal;
use crate::spec::ServiceSpec;
use crate::store::Store;

/// Returns the labels of `spec` that turn an access option on.
pub(crate) fn restrictions(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.labels.iter().filter(|(key, value)| is_access_option(key) && *value != OFF)
}

/// Sets the label `key` of `to` to a `value` of `from`, unless the key names a route that `to` does not have.
fn copy(from: &ServiceSpec, to: &mut ServiceSpec, key: &str, value: &str) {
    let Some((option, suffix)) = route_option(key) else { return };
    let stack = from.labels.get(STACK);
    let value = match value.strip_prefix("http://").filter(|rest| !rest.starts_with('/')) {
        // In another stack, the name would mean another service.
        Some(rest) if option == label::FORWARD_AUTH && stack != to.labels.get(STACK) => {
            format!("http:///{}{rest}", stack.map(|stack| format!("{stack}_")).unwrap_or_default())
        }
        _ => value.to_owned(),
    };
    if to.labels.get(key) != Some(&value)
        && suffix.is_none_or(|name| to.routing().routes.iter().any(|it| it.to_string() == name))
    {
        to.labels.insert(key.to_owned(), value);
    }
}

/// Returns a route of `new` that takes requests of `route` over, if `new` removes `route` and the other route does not
/// get `option` from the same label or with the same value. `moved` is `route` with its host in `new`.
fn uncovered_by<'a>(
    current: &ServiceSpec,
    new: &'a ServiceSpec,
    option: &str,
    [route, moved]: [&Route; 2],
) -> Option<&'a Route> {
    let (key, value) = restriction(current, option, route).filter(|_| new.route_like(moved).is_none())?;
    let routes = &new.routing().routes;
    let hidden = wildcards(routes, moved).map(|it| &it.path);
    let hidden = hidden.filter(|path| covering(&current.routing().routes, &route.host, path) == Some(route));
    let mut successors =
        [&moved.path].into_iter().chain(hidden).filter_map(|path| covering(routes, &moved.host, path));
    successors.find(|other| restriction(new, option, other).is_none_or(|it| it.0 != key && it.1 != value))
}

/// Returns those of `routes` whose wildcard covers the exact host of `route`.
fn wildcards<'a>(routes: &'a [Route], route: &Route) -> impl Iterator<Item = &'a Route> + use<'a> {
    let wildcard = route.host.wildcard().filter(|it| *it != route.host);
    routes.iter().filter(move |it| Some(&it.host) == wildcard.as_ref())
}

/// Returns the routes of `spec` around `route`, innermost first: a wildcard route with a closer path, and the route that
/// would receive the requests of `route` if it did not exist.
fn enclosing<'a>(spec: &'a ServiceSpec, route: &'a Route) -> impl Iterator<Item = &'a Route> {
    let routes = &spec.routing().routes;
    let others = routes.iter().filter(|it| it.host != route.host || it.path != route.path);
    let outer = covering(others, &route.host, &route.path);
    let depth = |route: Option<&Route>| route.map(|it| it.path.as_str().len());
    let wildcard = covering(wildcards(routes, route), &route.host, &route.path);
    wildcard.filter(|_| depth(wildcard) > depth(outer)).into_iter().chain(outer)
}

/// Finds a restricted wildcard route whose path a wider exact route serves without the restriction. Returns the wildcard
/// route, and the exact route narrowed to that path.
fn shadowed(spec: &ServiceSpec) -> Option<(&Route, Route)> {
    restrictions(spec).next()?;
    let routes = &spec.routing().routes;
    let value = |option, route| restriction(spec, option, route).map(|(_, value)| value);
    routes.iter().filter(|it| it.options.redirect.is_none()).find_map(|exact| {
        let wildcard = wildcards(routes, exact).find(|it| {
            it.path != exact.path
                && covering(routes, &exact.host, &it.path) == Some(exact)
                && ACCESS_OPTIONS
                    .iter()
                    .any(|option| value(option, it).is_some_and(|own| Some(own) != value(option, exact)))
        })?;
        Some((wildcard, Route { path: wildcard.path.clone(), ..exact.clone() }))
    })
}

/// Finds a restriction of `owner` around `route` that `spec` neither shares nor explicitly replaces for that route.
/// Returns the key of the missing label, the restriction's value and the restricted route.
fn gap(owner: &ServiceSpec, spec: &ServiceSpec, route: &Route) -> Option<(String, String, String)> {
    restrictions(owner).next()?;
    enclosing(owner, route).flat_map(|it| ACCESS_OPTIONS.map(|option| (it, option))).find_map(
        |(outer, option)| {
            let (key, value) = (format!("{option}@{route}"), restriction(owner, option, outer)?.1);
            let is_missing = !spec.labels.contains_key(&key)
                && spec.labels.get(option) != Some(value)
                && (option != label::FORWARD_AUTH_HEADERS || route.options.forward_auth.is_some());
            is_missing.then(|| (key, value.clone(), outer.to_string()))
        },
    )
}

fn own_gap(spec: &ServiceSpec) -> Option<(String, String, String)> {
    spec.routing().routes.iter().find_map(|route| gap(spec, spec, route))
}

/// Fails if a route would silently open a part of another route of `spec`.
pub(super) fn check_nested(spec: &ServiceSpec) -> Result<(), Refusal> {
    if let Some((wildcard, missing)) = shadowed(spec) {
        let reason = format!(
            "the routes of {} win over the restricted route {wildcard}, and so would open its path; add the route \
             {missing}:{} and restrict it too",
            missing.host, wildcard.port
        );
        return Err(Refusal::invalid("route", reason));
    }
    let Some((key, value, outer)) = own_gap(spec) else { return Ok(()) };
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
    let covered = route.host.is_wildcard().then(|| store.route_hosts()).into_iter().flatten();
    let covered =
        covered.filter(|it| it.wildcard().as_ref() == Some(&route.host)).flat_map(|it| store.host_routes(it));
    let mut others =
        store.candidate_routes(&route.host).chain(covered).filter(|(it, _)| it.spec.name != spec.name);
    others.find_map(|(other, its)| {
        describe(&other.spec, spec, route).or_else(|| describe(spec, &other.spec, its))
    })
}

/// Gives `wanted` the access options of `current` that it omits. Fails if it omits a restricted route whose requests
/// would then reach the service through another route.
pub(crate) fn keep_in_update(current: &ServiceSpec, wanted: &mut ServiceSpec) -> Result<(), Refusal> {
    for (key, value) in restrictions(current) {
        if !wanted.labels.contains_key(key) {
            copy(current, wanted, key, value);
        }
    }
    let is_lifted = |key: &str| wanted.labels.get(key).is_some_and(|it| it == UNSET || it == OFF);
    for (route, option) in
        current.routing().routes.iter().flat_map(|it| ACCESS_OPTIONS.map(|option| (it, option)))
    {
        let Some(wider) = uncovered_by(current, wanted, option, [route; 2]) else { continue };
        let key = format!("{option}@{route}");
        if !is_lifted(&key) && restriction(current, option, route).is_some_and(|it| !is_lifted(it.0)) {
            let reason = format!(
                "without the route {route}, its requests would use the route {wider}, which lacks this restriction; \
                 keep the route, or set the label to {UNSET:?}"
            );
            return Err(invalid(&key, reason));
        }
    }
    Ok(())
}

/// Adds the restrictions of `current` to the spec that a rollback restores. Where only `restored` has an option, that
/// option returns. A restricted route stays if a wider route would otherwise serve its requests.
pub(crate) fn keep_in_rollback(current: &ServiceSpec, restored: &mut ServiceSpec) {
    let previous = restored.clone();
    restrictions(current).for_each(|(key, value)| copy(current, restored, key, value));
    let mut outer_first: Vec<_> = current.routing().routes.iter().collect();
    outer_first.sort_by_key(|it| it.precedence());
    for route in &previous.routing().routes {
        restrict(current, &previous, restored, route);
    }
    // A host that the update has added may be the new name of any host that it has removed.
    let lacks =
        |spec: &ServiceSpec, route: &Route| spec.routing().routes.iter().all(|it| it.host != route.host);
    let removed: Vec<_> = previous.routing().routes.iter().filter(|it| lacks(current, it)).collect();
    let moves = outer_first.into_iter().flat_map(|route| {
        let former = if lacks(&previous, route) { &removed[..] } else { &[] };
        // A wildcard may serve a host for which the rollback restores a wider route.
        let served = previous.routing().routes.iter().filter(move |it| {
            it.host != route.host && covering(&current.routing().routes, &it.host, &route.path) == Some(route)
        });
        former
            .iter()
            .copied()
            .chain(served)
            .chain([route])
            .map(move |it| (route, Route { host: it.host.clone(), ..route.clone() }))
    });
    for (original, route) in moves {
        let wider = ACCESS_OPTIONS
            .iter()
            .find_map(|option| uncovered_by(current, restored, option, [original, &route]));
        let Some(&Route { port, scheme, .. }) = wider else { continue };
        let route = Route { port, scheme, ..route };
        add_route(restored, &route);
        restrict(current, &previous, restored, &route);
    }
    loop {
        if let Some((key, value, _)) = own_gap(restored) {
            let value = current.labels.get(&key).filter(|it| *it == OFF).cloned().unwrap_or(value);
            restored.labels.insert(key, value);
            continue;
        }
        let Some((_, missing)) = shadowed(restored) else { break };
        add_route(restored, &missing);
        // A label with too many routes disables them all.
        if restored.route_like(&missing).is_none() {
            break;
        }
    }
    keep_certificates(current, restored);
}

/// Appends `route` to the existing labels of its scheme.
fn add_route(spec: &mut ServiceSpec, route: &Route) {
    for (key, other) in [(label::HTTPS, Scheme::Http), (label::HTTP, Scheme::Https)] {
        if let Some(list) = spec.labels.get(key).filter(|_| route.scheme != other) {
            spec.labels.insert(key.to_owned(), format!("{list},{route}:{}", route.port));
        }
    }
}

/// Replaces each host's own certificate in `restored` with its current one, because the old key may have leaked.
fn keep_certificates(current: &ServiceSpec, restored: &mut ServiceSpec) {
    let [now, before] = [current, &*restored].map(|spec| &spec.labels.parsed().routes.certificates);
    let secured = restored.routing().routes.iter().filter(|it| it.scheme != Scheme::Http);
    let kept = secured.filter_map(|route| {
        let (key, old) = restriction(restored, label::CERTIFICATE, route)?;
        let new = now.get(&route.host).filter(|new| *new != old)?;
        let suits_all = before.iter().all(|(host, name)| name != old || now.get(host) == Some(new));
        Some((if suits_all { key.clone() } else { format!("{}@{route}", label::CERTIFICATE) }, new.clone()))
    });
    let kept: Labels = kept.collect();
    restored.labels.extend(kept);
}

/// Gives `route` of `restored` the restrictions that its requests have in `current`, even under another host.
fn restrict(current: &ServiceSpec, previous: &ServiceSpec, restored: &mut ServiceSpec, route: &Route) {
    let routes = &current.routing().routes;
    let renamed = || routes.iter().find(|it| it.path == route.path && previous.route_like(it).is_none());
    let Some(serving) = covering(routes, &route.host, &route.path).or_else(renamed) else { return };
    for option in ACCESS_OPTIONS {
        let [now, before, planned] = [(current, serving), (previous, route), (&*restored, route)]
            .map(|(spec, route)| restriction(spec, option, route).map(|(_, value)| value.clone()));
        let key = format!("{option}@{route}");
        // A route that returns with its own restriction keeps it.
        let returns =
            current.route_like(route).is_none() && before.is_some() && previous.labels.contains_key(&key);
        if now != planned && !returns && (now.is_some() || before.is_none()) {
            copy(current, restored, &key, now.as_deref().unwrap_or(OFF));
        }
    }
}

/// Describes a restricted route of `old` whose path `new` serves without the restriction, through its new route `added`.
pub(super) fn bypass(old: &ServiceSpec, new: &ServiceSpec, added: &Route) -> Option<String> {
    let others = old.routing().routes.iter().filter(|it| it.host != added.host && it.port == added.port);
    others.flat_map(|it| ACCESS_OPTIONS.map(|option| (it, option))).find_map(|(route, option)| {
        restriction(old, option, route)?;
        let is_open = option_for(&new.labels, option, &added.to_string()).is_none()
            && covering(&new.routing().routes, &added.host, &route.path) == Some(added)
            && added.options.redirect.is_none();
        is_open.then(|| format!("route {added} reaches the same paths as {route}, but without {option}"))
    })
}

/// Fails if a deployment moves a restricted route from another service to `planned`, for example by renaming the
/// service, and the request's labels `wanted` neither restrict nor explicitly open the route.
pub(crate) fn check_takeover(before: &Store, planned: &ServiceSpec, wanted: &Labels) -> Result<(), Refusal> {
    for route in &planned.routing().routes {
        let mut owners = before.host_routes(&route.host).filter(|(_, it)| it.path == route.path);
        let Some((old, _)) = owners.find(|(it, _)| it.spec.name != planned.name) else { continue };
        let is_set = |key: &str| wanted.contains_key(key) || planned.labels.contains_key(key);
        for option in ACCESS_OPTIONS.into_iter().chain([label::CLIENTS]) {
            if let Some((key, value)) = restriction(&old.spec, option, route)
                && !is_set(option)
                && !is_set(&format!("{option}@{route}"))
            {
                let reason = format!(
                    "route {route} moves here from service {}, which restricts it with {key}={value:?}; restrict it \
                     here too, or set the label to {UNSET:?} to open it",
                    old.spec.name
                );
                return Err(invalid(key, reason));
            }
        }
        keep_in_update(&old.spec, &mut ServiceSpec { labels: wanted.clone().into(), ..planned.clone() })?;
    }
    Ok(())
}
