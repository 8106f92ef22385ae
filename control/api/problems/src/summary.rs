//! Summarises the cluster and its stacks for `meshctl status`.

use std::collections::BTreeMap;

use mesh_api::status::{ClusterSummary, Problem, ProblemKind, Severity, StackSummary, Subject, SubjectKind};
use mesh_core::command::stack::is_stopped;
use mesh_model::object::{NodeState, Service};

use crate::{Facts, nodes, services};

/// Returns the summary of the cluster. `hostname` names the manager that has collected the facts.
pub fn cluster(
    Facts {
        store,
        reachable_managers,
        ..
    }: &Facts,
    hostname: &str,
) -> ClusterSummary {
    let managers = || nodes::members(store).filter_map(|node| node.manager.as_ref());
    let is_reachable = |id| reachable_managers.as_ref().is_some_and(|it| it.contains(&id));
    ClusterSummary {
        leader: reachable_managers.as_ref().map(|_| hostname.to_owned()),
        nodes: nodes::members(store).count(),
        ready_nodes: nodes::members(store)
            .filter(|it| it.status.state == NodeState::Ready)
            .count(),
        managers: managers().count(),
        reachable_managers: managers().filter(|it| is_reachable(it.raft_id)).count(),
        has_webhook: store.cluster().is_some_and(|it| it.monitoring.webhook.is_some()),
    }
}

/// Returns the summary of each stack, sorted by name, and then that of the services without a stack.
pub fn stacks(Facts { store, now, .. }: &Facts, problems: &[Problem]) -> Vec<StackSummary> {
    let mut stacks = BTreeMap::<_, StackSummary>::new();
    let severities = Severities::of(problems);
    let mut all: Vec<_> = services::visible(store).collect();
    all.sort_by_key(|it| &it.spec.name);
    for service in all {
        let name = service.spec.stack().unwrap_or_default();
        let stack = stacks.entry((name.is_empty(), name)).or_insert_with(|| {
            let revision = store.current_revision(name);
            StackSummary {
                name: name.to_owned(),
                revision: revision.map(|it| it.number),
                is_stopped: revision.is_some_and(|it| is_stopped(store, it)),
                ..StackSummary::default()
            }
        });
        stack.services += 1;
        stack.ready_services += usize::from(services::state(store, service, *now).is_ready());
        stack.severity = stack.severity.max(severities.worst(service));
        stack
            .addresses
            .extend(mesh_status::service::addresses(service, store));
    }
    stacks.into_values().collect()
}

/// An index of the worst problems.
#[derive(Default)]
struct Severities<'a> {
    /// The severity of each subject that has more than advice.
    by_subject: BTreeMap<&'a Subject, Severity>,
    /// The severity of a problem that stops all routes.
    of_all_routes: Option<Severity>,
}

impl<'a> Severities<'a> {
    fn of(problems: &'a [Problem]) -> Self {
        let mut index = Self::default();
        for problem in problems.iter().flat_map(Problem::with_consequences) {
            if problem.severity > Severity::Advice {
                let worst = index
                    .by_subject
                    .entry(&problem.subject)
                    .or_insert(problem.severity);
                *worst = problem.severity.max(*worst);
            }
            if problem.kind == ProblemKind::Route && problem.subject.kind == SubjectKind::Cluster {
                index.of_all_routes = index.of_all_routes.max(Some(problem.severity));
            }
        }
        index
    }

    /// Returns the severity of the worst problem of `service`, of its routes and their certificates, or of all routes.
    fn worst(&self, service: &Service) -> Option<Severity> {
        let routes = &service.spec.routing().routes;
        let subjects = routes.iter().flat_map(|it| {
            [
                SubjectKind::Route.named(it),
                SubjectKind::Certificate.named(&it.host),
            ]
        });
        let own = subjects
            .chain([services::subject(service)])
            .filter_map(|it| self.by_subject.get(&it).copied());
        own.chain(self.of_all_routes.filter(|_| !routes.is_empty())).max()
    }
}
