//! Summarises the cluster and its stacks for `meshctl status`.

use std::collections::BTreeMap;

use mesh_api::status::{ClusterSummary, Problem, ProblemKind, Severity, StackSummary, SubjectKind};
use mesh_core::object::{NodeState, Service};
use mesh_core::rollout::State;

use crate::{Facts, nodes, services};

/// Returns the summary of the cluster. `hostname` names the manager that has collected the facts.
pub fn cluster(Facts { store, reachable_managers, .. }: &Facts, hostname: &str) -> ClusterSummary {
    let managers = || nodes::members(store).filter_map(|node| node.manager.as_ref());
    let is_reachable = |id| reachable_managers.as_ref().is_some_and(|it| it.contains(&id));
    ClusterSummary {
        leader: reachable_managers.as_ref().map(|_| hostname.to_owned()),
        nodes: nodes::members(store).count(),
        ready_nodes: nodes::members(store).filter(|it| it.status.state == NodeState::Ready).count(),
        managers: managers().count(),
        reachable_managers: managers().filter(|it| is_reachable(it.raft_id)).count(),
        has_webhook: store.cluster().is_some_and(|it| it.monitoring.webhook.is_some()),
    }
}

/// Returns the summary of each stack, sorted by name, and then that of the services without a stack.
pub fn stacks(Facts { store, now, .. }: &Facts, problems: &[Problem]) -> Vec<StackSummary> {
    let mut stacks = BTreeMap::<_, StackSummary>::new();
    let mut all: Vec<_> = services::visible(store).collect();
    all.sort_by_key(|it| &it.spec.name);
    for service in all {
        let name = service.spec.stack().unwrap_or_default();
        let stack = stacks.entry((name.is_empty(), name)).or_insert_with(|| StackSummary {
            name: name.to_owned(),
            revision: store.revisions(name).next_back().map(|it| it.number),
            ..StackSummary::default()
        });
        let state = services::state(store, service, *now);
        stack.services += 1;
        stack.ready_services +=
            usize::from(matches!(state, State::Complete(_) | State::Monitoring | State::Held));
        stack.severity = stack.severity.max(worst(problems, service));
        stack.addresses.extend(mesh_convert::rollout::addresses(service, store));
    }
    stacks.into_values().collect()
}

/// Returns the severity of the worst problem of `service`, of its routes and their certificates, or of all routes.
fn worst(problems: &[Problem], service: &Service) -> Option<Severity> {
    let routes = &service.spec.routing().routes;
    let subjects =
        routes.iter().flat_map(|it| [SubjectKind::Route.named(it), SubjectKind::Certificate.named(&it.host)]);
    let own = subjects.chain([services::subject(service)]).filter_map(|it| Problem::worst(problems, &it));
    let stops_routes =
        |it: &&Problem| it.kind == ProblemKind::Route && it.subject.kind == SubjectKind::Cluster;
    let shared = problems
        .iter()
        .flat_map(Problem::with_consequences)
        .filter(|it| !routes.is_empty() && stops_routes(it));
    own.chain(shared.map(|it| it.severity)).max()
}
