//! Checks the labels for balancing by request against the rest of a service's spec.

use mesh_model::label::{PROTOCOL, RETRY, TIMEOUT};
use mesh_model::object::Service;
use mesh_model::port::Protocol;
use mesh_model::spec::{EndpointMode, ServiceSpec};
use mesh_route::Retry;

use crate::command::refusal::Refusal;

/// Fails if `spec` sets a label that has no effect. A label of the `stored` spec may lose its effect.
pub(crate) fn check(spec: &ServiceSpec, stored: Option<&ServiceSpec>) -> Result<(), Refusal> {
    let is_new = |key: &str| stored.is_none_or(|old| old.labels.get(key) != spec.labels.get(key));
    let idle = idle_labels(spec).find(|(key, _)| is_new(key));
    idle.map_or(Ok(()), |(key, reason)| {
        Err(Refusal::invalid(format!("label {key}"), reason))
    })
}

/// Returns each label that has no effect, and the reason.
fn idle_labels(spec: &ServiceSpec) -> impl Iterator<Item = (&'static str, &'static str)> {
    let (values, routing) = (spec.labels.parsed(), spec.routing());
    let no_vip = if spec.endpoint.mode == EndpointMode::Dnsrr {
        "requests are balanced at a virtual IP, which a dnsrr service lacks; use the endpoint mode vip, or remove the label"
    } else {
        "requests are balanced between the tasks of an overlay network; attach the service to one, or remove the label"
    };
    let no_proxy = "no proxy handles the service's requests; add --protocol or a route, or remove the label";
    let has_proxy = spec.uses_request_proxy()
        || !routing.routes.is_empty()
        || routing.fallback.is_some_and(|it| it.http.is_some());
    let all = [
        (!values.protocols.is_empty() && !spec.uses_request_proxy()).then_some((PROTOCOL, no_vip)),
        (matches!(values.retry, Retry::Paths(_)) && !has_proxy).then_some((RETRY, no_proxy)),
        (values.request_timeout.is_some() && !has_proxy).then_some((TIMEOUT, no_proxy)),
    ];
    all.into_iter().flatten()
}

/// Returns the warnings for a creation, an update or a rollback from `old` to `service`.
pub(crate) fn warnings(old: Option<&Service>, service: &Service) -> Vec<String> {
    let mut all: Vec<_> = idle_labels(&service.spec)
        .map(|(key, reason)| format!("label {key} has no effect: {reason}"))
        .collect();
    if service.spec.endpoint.mode == EndpointMode::Dnsrr
        && service.spec.labels.parsed().canary_percent.is_some()
    {
        all.push("callers of a dnsrr service choose a task themselves, so its canary can get any share of their traffic; \
             use the endpoint mode vip".to_owned());
    }
    let published = || {
        service
            .endpoint
            .ports
            .iter()
            .filter(|it| it.protocol == Protocol::Tcp)
    };
    for (port, protocol) in &service.spec.labels.parsed().protocols {
        if old.is_some_and(|old| old.spec.labels.parsed().protocols.get(port) == Some(protocol)) {
            continue;
        }
        if old.is_some_and(|old| old.spec.task.container.image != service.spec.task.container.image) {
            all.push(format!(
                "{PROTOCOL} applies to port {port} at once, so the tasks with the previous image must speak that protocol too"
            ));
        }
        if let Some(it) = published().find(|it| it.target.get() == *port) {
            all.push(format!(
                "the published port {} is still balanced by connection; use a route to balance outside requests",
                it.published
            ));
        } else if let Some(it) = published().find(|it| it.published.get() == *port) {
            all.push(format!(
                "{PROTOCOL} names the published port {port}; the task's own port is {}",
                it.target
            ));
        }
    }
    all
}
