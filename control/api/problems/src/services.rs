//! Finds the problems of services, their updates and jobs.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::status::Severity::{Advice, Critical, Warning};
use mesh_api::status::{Problem, ProblemKind as Kind, Severity, Subject, SubjectKind};
use mesh_core::status;
use mesh_core::status::condition::{Assessment, End, probably_serves};
use mesh_core::status::rollout::{Completion, Failure, Observer, State};
use mesh_core::status::{Counts, Obstacle, Replica, ambiguous_names};
use mesh_core::store::Store;
use mesh_model::label::{PROTOCOL, STOPPED, TRANSLATE_IPV6};
use mesh_model::object::{
    CanaryStage, ContainerStatus, Health, LISTENING_MAX, ScheduleStatus, Service, TaskCause, UpdateState,
};
use mesh_model::spec::ServiceMode;
use mesh_model::time::Timestamp;

use crate::Facts;
use crate::finding::Finding;
use crate::replicas::{self, Fault};

/// Maximum number of ports or services that one finding lists.
const LISTED_MAX: usize = 8;

const NO_NODE: &str = "no node is eligible to run it";

/// Returns the services, except those that only connect a standalone container to networks.
pub fn visible(store: &Store) -> impl Iterator<Item = &Service> {
    store
        .services()
        .map(AsRef::as_ref)
        .filter(|it: &&Service| !it.spec.is_attachment() && it.spec.one_off_of().is_none())
}

pub fn subject(service: &Service) -> Subject {
    SubjectKind::Service.named(&service.spec.name)
}

/// Returns advice for each name that leads a service to several stacks.
pub fn ambiguous_names(store: &Store) -> impl Iterator<Item = Finding> {
    ambiguous_names::find(store).into_iter().filter_map(|name| {
        let problem = Problem::new(Kind::AmbiguousName, Advice, name.to_string(), name.remedy());
        Some(
            problem
                .of(SubjectKind::Service.named(name.askers.first()?))
                .into(),
        )
    })
}

/// Returns the progress of `service` towards its current spec, whichever updates have failed before.
pub fn state<'a>(store: &'a Store, service: &'a Service, now: Timestamp) -> State<'a> {
    Observer::new(u64::MAX).rollout(store, service, now).state
}

pub fn find(store: &Store, service: &Service, now: Timestamp) -> Vec<Finding> {
    let replicas = Replica::all(store, service);
    let check = Check {
        store,
        service,
        now,
        counts: Counts::of(store, service, &replicas),
        replicas,
        state: state(store, service, now),
    };
    let mut found = Vec::from_iter(check.dependency());
    if service.spec.mode.is_job() {
        found.extend(check.job());
        found.extend(service.schedule.iter().flat_map(|it| check.schedule(it)));
    } else {
        found.extend(check.failed_update().or_else(|| check.stuck_update()));
        found.extend(check.health());
        found.extend(check.routes());
        found.extend(unused_protocol(store, service));
    }
    found
}

/// Returns a finding for each service that has a published port at which a task listens only on IPv4.
pub fn ipv4_only(facts: &Facts) -> Vec<Finding> {
    let mut ports = BTreeMap::<_, BTreeSet<_>>::new();
    for (service, port) in facts
        .reports
        .values()
        .flatten()
        .flat_map(|report| &report.ipv4_only)
    {
        ports.entry(service).or_default().insert(port);
    }
    let finding = |(name, ports): (&String, BTreeSet<&u16>)| {
        let service = facts.store.service_by_name(name)?;
        let ports = ports
            .iter()
            .take(LISTED_MAX)
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ");
        let cause = format!("listens only on IPv4 at port {ports}, so IPv6 clients are refused");
        let next = format!("make the program listen on [::], or add the service label {TRANSLATE_IPV6}=on");
        Some(Finding::from(
            Problem::new(Kind::Ipv6, Advice, cause, next).of(subject(service)),
        ))
    };
    ports.into_iter().filter_map(finding).collect()
}

/// Returns the containers of the tasks of `service` that serve, and that have been seen to listen on a TCP port.
fn servers<'a>(store: &'a Store, service: &Service) -> Vec<&'a ContainerStatus> {
    let serving = store
        .service_tasks(service.id)
        .filter(|task| probably_serves(store, task));
    serving
        .filter_map(|task| task.status.container.as_ref())
        .filter(|it| !it.listening.is_empty())
        .collect()
}

/// Returns advice if the tasks of `service` listen, but none does so on a port in its [`PROTOCOL`] label.
fn unused_protocol(store: &Store, service: &Service) -> Option<Finding> {
    let servers = servers(store, service);
    let is_unused = |port: &&u16| {
        servers
            .iter()
            .all(|it| it.listening.len() < LISTENING_MAX && !it.listening.contains(*port))
    };
    let port = service.spec.labels.parsed().protocols.keys().find(is_unused)?;
    let ports: Vec<_> = servers
        .first()?
        .listening
        .iter()
        .take(LISTED_MAX)
        .map(ToString::to_string)
        .collect();
    let cause = format!("{PROTOCOL} names port {port}, on which no task listens");
    let next = format!(
        "name one of the tasks' own ports in the label: {}",
        ports.join(", ")
    );
    Some(
        Problem::new(Kind::Label, Advice, cause, next)
            .of(subject(service))
            .into(),
    )
}

/// Returns the advice of `meshctl doctor` about the servers that have no health check.
pub fn missing_health_checks(store: &Store) -> Option<Problem> {
    let lacks_check = |service: &&Service| servers(store, service).iter().any(|it| it.health == Health::None);
    let names: BTreeSet<_> = visible(store)
        .filter(lacks_check)
        .map(|it| it.spec.name.as_str())
        .collect();
    let more = (names.len() > LISTED_MAX).then(|| format!(" and {} more", names.len() - LISTED_MAX));
    let names = names.into_iter().take(LISTED_MAX).collect::<Vec<_>>().join(", ") + &more.unwrap_or_default();
    let cause =
        format!("mesh cannot tell whether these services hang, because they have no health check: {names}");
    (!names.is_empty()).then(|| {
        Problem::new(
            Kind::NoHealthCheck,
            Advice,
            cause,
            "see docs/guides/health-checks.md",
        )
    })
}

struct Check<'a> {
    store: &'a Store,
    service: &'a Service,
    now: Timestamp,
    replicas: Vec<Replica<'a>>,
    counts: Counts,
    state: State<'a>,
}

impl Check<'_> {
    /// Returns whether no replica serves, not even on a node that has only lost its meshd.
    fn is_down(&self) -> bool {
        self.counts.serving + self.counts.unconfirmed == 0
    }

    /// Returns a finding whose cause is `summary` followed by `fault`.
    fn finding(&self, kind: Kind, severity: Severity, summary: &str, fault: Fault) -> Finding {
        let name = &self.service.spec.name;
        let verb = if fault.has_log {
            "logs --tail 50"
        } else {
            "ps --no-trunc"
        };
        let cause = if fault.cause.is_empty() {
            summary.to_owned()
        } else {
            format!("{summary}; {}", fault.cause)
        };
        let problem = Problem::new(kind, severity, cause, format!("meshctl service {verb} {name}"));
        Finding::cause(Problem {
            detail: fault.detail,
            ..problem.of(subject(self.service))
        })
        .caused_by(fault.causes)
        .caused_by(fault.full_network)
    }

    /// Returns the fault of a task that has failed, and that the restart policy does not replace.
    fn given_up(&self) -> Option<Fault> {
        let task = status::failed_task(self.store, self.service)?;
        let fault = replicas::describe(self.store, &Assessment::of(self.store, task));
        Some(Fault {
            cause: format!("{} (it is not restarted)", fault.cause),
            ..fault
        })
    }

    /// Returns the reason why `replica` does not serve, or may stop serving.
    fn replica_fault(&self, replica: &Replica<'_>) -> Option<Fault> {
        let Self { store, now, .. } = *self;
        let serves = replica.probably_serves();
        let obstacle = replicas::obstacle(store, replica, now);
        obstacle
            .filter(|fault| !serves || !fault.causes.is_empty())
            .or_else(|| replicas::crash_loop(store, replica, now))
            .or_else(|| replicas::crash(store, replica).filter(|_| !serves))
            .or_else(|| replicas::slow_replacement(store, replica, now).filter(|_| self.is_down()))
    }

    /// Returns the fault of a missing replica that only the user can bring back.
    fn lasting_fault(&self) -> Option<Fault> {
        if self.counts.serving + self.counts.unconfirmed >= self.counts.desired {
            return None;
        }
        let abandoned = |it| replicas::abandoned(self.store, self.service, it);
        let mut exited = self
            .replicas
            .iter()
            .filter(|it| it.end() == Some(End::ExitedEarly));
        exited
            .find_map(abandoned)
            .or_else(|| self.given_up())
            .or_else(|| self.replicas.iter().find_map(abandoned))
    }

    fn health(&self) -> Option<Finding> {
        let fault = match self.state {
            State::Complete(Completion::NoEligibleNode) => {
                let finding = self.finding(Kind::ServiceUnhealthy, Advice, NO_NODE, Fault::default());
                return Some(Finding {
                    explains_others: false,
                    ..finding
                });
            }
            State::Failed(Failure::NoEligibleNode) => Fault {
                cause: NO_NODE.to_owned(),
                ..Fault::default()
            },
            // The tasks of a service that is scaled to 0 are about to be removed.
            _ if self.counts.desired == 0 => return None,
            _ => self
                .lasting_fault()
                .or_else(|| self.replicas.iter().find_map(|it| self.replica_fault(it)))
                .or_else(|| self.replicas.iter().find_map(|it| self.missing_listener(it)))?,
        };
        let mut running = self.replicas.iter().filter(|it| it.probably_serves());
        let severity = if running.all(|it| self.missing_listener(it).is_some()) {
            Critical
        } else {
            Warning
        };
        let finding = self.finding(Kind::ServiceUnhealthy, severity, &self.describe_counts(), fault);
        Some(finding.caused_by([subject(self.service)]))
    }

    fn describe_counts(&self) -> String {
        let Counts {
            serving,
            unconfirmed,
            desired,
            ..
        } = self.counts;
        let running = format!("{serving} of {desired} replicas are running");
        match unconfirmed {
            0 => running,
            1 => format!("{running}, and 1 is unconfirmed"),
            _ => format!("{running}, and {unconfirmed} are unconfirmed"),
        }
    }

    fn missing_listener(&self, replica: &Replica<'_>) -> Option<Fault> {
        replicas::missing_listener(self.store, self.service, replica, self.now)
    }

    fn failed_update(&self) -> Option<Finding> {
        let update = self.service.update.as_ref()?;
        // A later deployment or rollback of the stack has accepted or replaced the result.
        let revision = self
            .service
            .spec
            .stack()
            .and_then(|stack| self.store.revisions(stack).next_back());
        let is_current = revision.is_none_or(|it| update.index > it.since);
        let (summary, has_ended) = match (update.state, &update.failure) {
            (UpdateState::Paused, _) => ("the update is paused", false),
            (UpdateState::RollbackPaused, _) => ("the rollback is paused", false),
            (UpdateState::RollbackStarted, Some(_)) => {
                ("the update has failed, and is being rolled back", false)
            }
            (UpdateState::RollbackCompleted, Some(_)) if is_current => ("the update was rolled back", true),
            _ if update.is_held() && update.canary == Some(CanaryStage::Undecided) => (
                "the canary waits for `meshctl service promote` or `meshctl service rollback`",
                true,
            ),
            _ => return None,
        };
        let failed = update.failure.as_ref().and_then(|it| self.store.task(it.task()?));
        let fault = match failed.filter(|task| task.status.state.is_final()) {
            Some(task) => Fault {
                causes: Vec::new(),
                ..replicas::describe(self.store, &Assessment::of(self.store, task))
            },
            None => Fault {
                cause: update.message.clone(),
                ..Fault::default()
            },
        };
        let fault = match update.state {
            UpdateState::RollbackCompleted => {
                let hint = format!(
                    "`meshctl service update {}` dismisses this",
                    self.service.spec.name
                );
                Fault {
                    cause: format!("{}; {hint}", fault.cause),
                    ..fault
                }
            }
            _ => fault,
        };
        // An update that has ended is not the cause of what goes wrong later.
        Some(Finding {
            explains_others: !has_ended,
            ..self.finding(Kind::Rollout, Warning, summary, fault)
        })
    }

    /// Returns a finding if a replica serves, but its replacement cannot start.
    fn stuck_update(&self) -> Option<Finding> {
        let mut serving = self.replicas.iter().filter(|it| it.probably_serves());
        let fault = serving
            .find_map(|it| replicas::obstacle(self.store, it, self.now).filter(|it| it.causes.is_empty()));
        let fault = fault.or_else(|| {
            self.given_up()
                .filter(|_| self.replicas.iter().all(Replica::probably_serves))
        })?;
        let finding = self.finding(Kind::Rollout, Warning, "a task cannot be replaced", fault);
        Some(Finding {
            explains_others: false,
            ..finding
        })
    }

    fn dependency(&self) -> Option<Finding> {
        let (dependency, has_failed) = match status::obstacle(self.store, self.service)? {
            Obstacle::Waiting(it) => (it, false),
            Obstacle::DependencyFailed(it) => (it, true),
            Obstacle::TaskFailed(_) | Obstacle::NoEligibleNode => return None,
        };
        if self.state.is_ready() {
            return None;
        }
        let reason = status::dependency_cause(self.store, self.service, &dependency);
        let other = &dependency.service;
        let summary = format!(
            "waits for {other}, which {}",
            reason.as_deref().unwrap_or("is not ready")
        );
        let severity = if self.is_down() && !self.service.spec.mode.is_job() {
            Critical
        } else {
            Warning
        };
        let finding = self.finding(Kind::Rollout, severity, &summary, Fault::default());
        Some(Finding {
            needs_cause: !has_failed,
            ..finding.caused_by([SubjectKind::Service.named(other)])
        })
    }

    /// Returns a finding if the job's current run cannot complete.
    fn job(&self) -> Option<Finding> {
        if self.service.schedule.as_ref().is_some_and(|it| !it.is_running) {
            return None;
        }
        let faulty = |it: &Replica<'_>| {
            replicas::obstacle(self.store, it, self.now)
                .or_else(|| replicas::crash_loop(self.store, it, self.now))
        };
        let (summary, fault) = match self.given_up() {
            Some(fault) => ("the job has failed", fault),
            None => ("the job cannot complete", self.replicas.iter().find_map(faulty)?),
        };
        Some(self.finding(Kind::JobFailed, Warning, summary, fault))
    }

    fn schedule(&self, schedule: &ScheduleStatus) -> Vec<Finding> {
        let failed = schedule.last_run.as_ref().and_then(|run| {
            let error = run.error.clone()?;
            let (cause, detail) = match run.cause {
                None | Some(TaskCause::Unhealthy) => (String::new(), error),
                Some(_) => (error, String::new()),
            };
            let fault = Fault {
                cause,
                detail,
                has_log: true,
                ..Fault::default()
            };
            Some(self.finding(Kind::JobFailed, Warning, "the last run has failed", fault))
        });
        let skipped = (schedule.recent_skips > 0).then(|| {
            let cause = format!("a run was skipped: {}", schedule.skip_reason);
            let next = format!("meshctl service inspect --pretty {}", self.service.spec.name);
            let problem = Problem::new(Kind::JobSkipped, Warning, cause, next).of(subject(self.service));
            Finding::from(problem).caused_by([subject(self.service)])
        });
        failed.into_iter().chain(skipped).collect()
    }

    /// Returns the routes of the service that have no backend.
    fn routes(&self) -> Vec<Finding> {
        let mut routes = self
            .service
            .spec
            .routing()
            .routes
            .iter()
            .filter(|it| it.options.redirect.is_none())
            .peekable();
        let has_last_resort = || {
            self.store
                .service_tasks(self.service.id)
                .any(|it| it.is_last_resort())
        };
        if routes.peek().is_none() || !self.is_down() || has_last_resort() {
            return Vec::new();
        }
        let name = &self.service.spec.name;
        let stopped_stack = self
            .service
            .spec
            .stack()
            .filter(|_| self.service.spec.labels.contains_key(STOPPED));
        let (severity, reason) = match self.service.spec.mode {
            _ if stopped_stack.is_some() => (Advice, "is stopped"),
            ServiceMode::Replicated { replicas: 0 } => (Advice, "is scaled to 0"),
            _ => (Critical, "has no running task"),
        };
        let next = match stopped_stack {
            Some(stack) => format!("meshctl stack start {stack}"),
            None => format!("meshctl service ps --no-trunc {name}"),
        };
        // A service that is starting has no problem of its own, and so its routes have none either.
        let needs_cause = !matches!(self.state, State::Complete(_)) && severity > Advice;
        let finding = |route| {
            let cause = format!("responds with status 503, because service {name} {reason}");
            let problem = Problem::new(Kind::Route, severity, cause, next.clone());
            let finding = Finding::from(problem.of(SubjectKind::Route.named(route)));
            Finding {
                needs_cause,
                ..finding.caused_by([subject(self.service)])
            }
        };
        routes.map(finding).collect()
    }
}
