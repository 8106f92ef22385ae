//! Checks that the rollout, the list of problems, `status`, `service ls`, `service ps` and the metrics agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_api::engine::service::ServiceStatus;
use mesh_api::engine::task::TaskCondition;
use mesh_api::status::{Problem, ProblemKind, Severity, SubjectKind};
use mesh_core::status::condition::is_published;
use mesh_core::status::rollout::Observer;
use mesh_core::store::Store;
use mesh_core::testing::{Behaviour, VirtualCluster, service_spec};
use mesh_model::id::ServiceId;
use mesh_model::object::{Service, TaskState};
use mesh_model::spec::{FailureAction, RestartCondition, ServiceMode, ServiceSpec, UpdateOrder};
use mesh_model::time::Timestamp;
use mesh_problems::Facts;
use mesh_status::service::{counts, missing_tasks};

use crate::invariants::Violation;

/// A way in which two commands contradict each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Disagreement {
    #[error("its deployment succeeds, but it has a critical problem")]
    CriticalSuccess,
    #[error("its deployment succeeds, but `service ls` shows that a published replica is missing")]
    IncompleteSuccess,
    #[error("`service ls` and `service ps` give different counts")]
    Tasks,
    #[error("`service ls` and the list of problems give different counts")]
    Problem,
    #[error("`service ls` and the metrics give different counts")]
    Metric,
}

/// The statements of all commands about one service.
#[derive(Debug, Clone)]
struct Surfaces {
    is_job: bool,
    is_published: bool,
    /// Whether the rollout counts as a success, or becomes one if nothing changes.
    is_deployed: bool,
    /// The severity of the worst problem of the service and its routes.
    severity: Option<Severity>,
    /// The text of the problem that counts the service's replicas.
    health: Option<String>,
    listed: ServiceStatus,
    /// Number of slots in which `service ps` shows a task that serves.
    serving_slots: u64,
    missing_metric: u64,
}

impl Surfaces {
    fn of(store: &Store, service: &Service, problems: &[Problem], now: Timestamp) -> Self {
        let own = SubjectKind::Service.named(&service.spec.name);
        let routes = service
            .spec
            .routing()
            .routes
            .iter()
            .map(|it| SubjectKind::Route.named(it));
        let subjects: Vec<_> = routes.chain([own.clone()]).collect();
        let health = problems.iter().flat_map(Problem::with_consequences).find(|it| {
            it.subject == own && it.kind == ProblemKind::ServiceUnhealthy && it.severity > Severity::Advice
        });
        let serving: BTreeSet<_> = store
            .service_tasks(service.id)
            .filter(|task| {
                mesh_convert::task::show(task, store).status.condition == Some(TaskCondition::Serving)
            })
            .map(|task| task.slot_name())
            .collect();
        Self {
            is_job: service.spec.mode.is_job(),
            is_published: is_published(service),
            // This observer ignores the failures of earlier updates, and so it is the first to report a success.
            is_deployed: Observer::new(u64::MAX)
                .rollout(store, service, now)
                .state
                .is_ready(),
            severity: subjects
                .iter()
                .filter_map(|it| Problem::worst(problems, it))
                .max(),
            health: health.map(|it| it.cause.clone()),
            listed: counts(service, store),
            serving_slots: serving.len() as u64,
            missing_metric: missing_tasks(service, store),
        }
    }

    fn agree(&self) -> Result<(), Disagreement> {
        let ServiceStatus {
            running_tasks: running,
            desired_tasks: desired,
            completed_tasks: completed,
        } = self.listed;
        let counted = format!("{running} of {desired} replicas");
        if self.is_deployed && self.severity == Some(Severity::Critical) {
            Err(Disagreement::CriticalSuccess)
        } else if self.is_deployed && self.is_published && !self.is_job && running < desired {
            Err(Disagreement::IncompleteSuccess)
        } else if self.serving_slots != running {
            Err(Disagreement::Tasks)
        } else if self.health.as_ref().is_some_and(|it| !it.starts_with(&counted)) {
            Err(Disagreement::Problem)
        } else if !self.is_job && self.missing_metric != desired.saturating_sub(running + completed) {
            Err(Disagreement::Metric)
        } else {
            Ok(())
        }
    }
}

fn problems(store: &Store, now: Timestamp) -> Vec<Problem> {
    let managers = store.nodes().filter_map(|node| node.manager.as_ref());
    mesh_problems::list(&Facts {
        store: store.clone(),
        now,
        reachable_managers: Some(managers.map(|it| it.raft_id).collect()),
        reports: BTreeMap::new(),
        observed: Vec::new(),
    })
}

/// Returns a time at which a user may look at `store`. Successive stores alternate between a time soon after their last
/// change, when crash loops count, and one at which every start is overdue.
pub fn time_of_check(store: &Store) -> Timestamp {
    let changed_at = store.tasks().map(|task| task.meta.updated_at).max();
    let delay = if store.index().is_multiple_of(2) { 3 } else { 3600 };
    changed_at.unwrap_or(Timestamp::ZERO) + Duration::from_secs(delay)
}

/// Checks that all commands agree on each service in `store` at the time `now`.
pub fn check(store: &Store, now: Timestamp) -> Result<(), Violation> {
    let problems = problems(store, now);
    for service in store.services() {
        Surfaces::of(store, service, &problems, now)
            .agree()
            .map_err(|disagreement| Violation::Surfaces {
                service: service.spec.name.to_string(),
                disagreement,
            })?;
    }
    Ok(())
}

const ENDING_IMAGE: &str = "ends:1";

fn routed(mut spec: ServiceSpec) -> ServiceSpec {
    spec.labels
        .extend([("mesh.http".to_owned(), "a.test:80".to_owned())]);
    spec
}

/// Returns a cluster in which the tasks of [`ENDING_IMAGE`] end in `state` after a second.
fn cluster_with_ending_image(state: TaskState) -> VirtualCluster {
    let mut cluster = VirtualCluster::new(2, 1);
    let behaviour = Behaviour {
        ends: Some((Duration::from_secs(1), state)),
        ..Behaviour::default()
    };
    cluster.set_image_behaviour(ENDING_IMAGE, behaviour);
    cluster
}

/// Runs `cluster` for 20 seconds, and panics if the commands disagree after any step.
fn run_checked(cluster: &mut VirtualCluster, case: &str) {
    let checked = std::cell::Cell::new(0);
    cluster.run_until(Duration::from_secs(20), |it| {
        if checked.replace(it.store.index()) != it.store.index() {
            check(&it.store, it.now).unwrap_or_else(|violation| panic!("{case}: {violation}"));
        }
        false
    });
}

/// Returns a service for each combination of the settings that decide what the end of a task means.
fn variants() -> Vec<ServiceSpec> {
    let mut specs = Vec::new();
    for mode in [ServiceMode::Replicated { replicas: 2 }, ServiceMode::Global] {
        for condition in [
            RestartCondition::None,
            RestartCondition::OnFailure,
            RestartCondition::Any,
        ] {
            for (order, action) in [
                (UpdateOrder::StopFirst, FailureAction::Pause),
                (UpdateOrder::StopFirst, FailureAction::Continue),
                (UpdateOrder::StartFirst, FailureAction::Continue),
                (UpdateOrder::StartFirst, FailureAction::Rollback),
            ] {
                let mut spec = service_spec("web", 0);
                spec.mode = mode;
                spec.task.restart.condition = condition;
                spec.update.order = order;
                spec.update.failure_action = action;
                specs.extend([routed(spec.clone()), spec]);
            }
        }
    }
    specs
}

/// The services of the random simulation always restart, and never exit with status 0. This test covers the others.
#[test]
fn commands_agree_however_tasks_end() {
    for state in [TaskState::Complete, TaskState::Failed] {
        for mut spec in variants() {
            let case = format!(
                "{state} {:?} {:?} {:?} {:?}",
                spec.mode, spec.task.restart.condition, spec.update, spec.labels
            );
            let mut cluster = cluster_with_ending_image(state);
            ENDING_IMAGE.clone_into(&mut spec.task.container.image);
            let id = cluster.create_service(spec).expect("the spec should be valid");
            run_checked(&mut cluster, &case);
            for image in ["good:1", ENDING_IMAGE] {
                cluster
                    .update_service(id, |spec| image.clone_into(&mut spec.task.container.image))
                    .expect("the update should be valid");
                run_checked(&mut cluster, &case);
            }
        }
    }
}

#[test]
fn commands_agree_however_jobs_end() {
    let replicated = ServiceMode::ReplicatedJob {
        max_concurrent: 2,
        total_completions: 3,
    };
    for state in [TaskState::Complete, TaskState::Failed] {
        for mode in [replicated, ServiceMode::GlobalJob] {
            for condition in [RestartCondition::None, RestartCondition::OnFailure] {
                let mut cluster = cluster_with_ending_image(state);
                let mut spec = service_spec("job", 0);
                spec.mode = mode;
                spec.task.restart.condition = condition;
                ENDING_IMAGE.clone_into(&mut spec.task.container.image);
                cluster.create_service(spec).expect("the spec should be valid");
                run_checked(&mut cluster, &format!("{state} {mode:?} {condition:?}"));
            }
        }
    }
}

fn has_succeeded(cluster: &VirtualCluster, service: ServiceId) -> bool {
    let service = cluster.store.service(service).expect("the service should exist");
    Surfaces::of(&cluster.store, service, &[], cluster.now).is_deployed
}

#[test]
fn commands_agree_while_routes_lack_their_authentication() {
    let mut cluster = VirtualCluster::new(2, 1);
    let mut spec = routed(service_spec("web", 1));
    spec.labels.extend([(
        "mesh.route.forward-auth".to_owned(),
        "http://auth:80/check".to_owned(),
    )]);
    let web = cluster.create_service(spec).expect("the spec should be valid");
    run_checked(&mut cluster, "no service");
    let auth = cluster
        .create_service(service_spec("auth", 1))
        .expect("the spec should be valid");
    run_checked(&mut cluster, "no route");
    assert_eq!([web, auth].map(|id| has_succeeded(&cluster, id)), [false, true]);
    for (replicas, is_deployed) in [(0, false), (1, true)] {
        let update = cluster.update_service(auth, |spec| {
            spec.labels
                .extend([("mesh.http".to_owned(), "auth.test:80".to_owned())]);
            spec.mode = ServiceMode::Replicated { replicas };
        });
        update.expect("the update should be valid");
        run_checked(&mut cluster, &format!("{replicas} replicas"));
        assert_eq!(
            [web, auth].map(|id| has_succeeded(&cluster, id)),
            [is_deployed; 2]
        );
    }
}

#[test]
fn surface_check_detects_each_disagreement() {
    let mut cluster = cluster_with_ending_image(TaskState::Complete);
    let mut spec = routed(service_spec("web", 1));
    spec.task.restart.condition = RestartCondition::OnFailure;
    ENDING_IMAGE.clone_into(&mut spec.task.container.image);
    let id = cluster.create_service(spec).expect("the spec should be valid");
    run_checked(&mut cluster, "an outage");
    let store = &cluster.store;
    let service = store.service(id).expect("the service should exist");
    let real = Surfaces::of(store, service, &problems(store, cluster.now), cluster.now);
    let with_bug = |bug: fn(&mut Surfaces)| {
        let mut surfaces = real.clone();
        bug(&mut surfaces);
        surfaces.agree().err()
    };
    assert_eq!(
        with_bug(|it| it.is_deployed = true),
        Some(Disagreement::CriticalSuccess)
    );
    let hidden_outage = |it: &mut Surfaces| {
        it.is_deployed = true;
        it.severity = Some(Severity::Warning);
    };
    assert_eq!(with_bug(hidden_outage), Some(Disagreement::IncompleteSuccess));
    assert_eq!(with_bug(|it| it.serving_slots = 1), Some(Disagreement::Tasks));
    assert_eq!(
        with_bug(|it| it.listed.desired_tasks = 2),
        Some(Disagreement::Problem)
    );
    assert_eq!(with_bug(|it| it.missing_metric = 0), Some(Disagreement::Metric));
}
