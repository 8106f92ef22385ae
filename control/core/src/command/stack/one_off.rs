//! Creates the temporary job of `meshctl stack run`.
//!
//! The job's task imitates the first replica of a service, but has no name in DNS, no port and no route. Its main process
//! is idle, and the command runs as an exec session (`one_off.rs` in `mesh-runtime`). The API request that has created the
//! job removes it, and a new leader removes the jobs of the old one.

use mesh_model::content::{Content, ContentSpec};
use mesh_model::id::{Id, ServiceId};
use mesh_model::label::{self, ONE_OFF, STACK};
use mesh_model::object::{Meta, ObjectKind, Service};
use mesh_model::secret::SecretString;
use mesh_model::spec::{
    EndpointMode, EndpointSpec, HealthConfig, HealthTest, ResourceAmount, RestartCondition, RestartPolicy,
    ServiceMode, ServiceSpec, Spelling, TaskSpec, UpdateConfig,
};

use super::services::first_service;
use super::{ContentVersion, Deployment, deployer, released_spec, require_whole_stacks};
use crate::command::content::create_content;
use crate::command::refusal::Refusal;
use crate::command::service::create_service;
use crate::features::data::ownership::owns_data;
use crate::store::{ContentKind, Transaction, Write};

/// Maximum number of one-off commands that one stack runs at the same time.
const RUNS_MAX: usize = 20;

/// The labels of a service that also apply to its one-off commands.
const INHERITED_LABELS: [&str; 4] = [
    label::EGRESS,
    label::POLICY,
    label::PIN_DIRECTORIES,
    label::MOVE_WITHOUT_DATA,
];

/// The settings in which a one-off command differs from its service.
#[derive(Debug, Clone, Default)]
pub struct OneOff {
    /// The arguments for the entry point. If there are none, the service's own apply.
    pub args: Vec<String>,
    /// The program that replaces the entry point. An empty string removes the entry point.
    pub entrypoint: Option<String>,
    pub user: Option<String>,
    pub dir: Option<String>,
}

impl Deployment<'_> {
    /// Returns the newest version of a secret or config for a service that is not deployed. If there is none, creates a
    /// temporary one from `spec`, which is removed with the command.
    pub fn put_one_off_content<K: ContentKind>(
        &mut self,
        mut spec: ContentSpec,
    ) -> Result<ContentVersion, Refusal> {
        let versions = K::table(self.before).versions(spec.name.as_str());
        let name = if let Some(newest) = versions.values().next_back() {
            newest.spec.name.to_string()
        } else {
            let id = Id::<K>::new(self.entropy);
            let name = format!("one-off.{id}");
            spec.name = name.parse().map_err(|_| Refusal::invalid("name", &name))?;
            create_content::<K>(&self.plan.store, spec.clone(), self.now, self.entropy)?;
            spec.labels.remove(STACK);
            spec.labels.insert(ONE_OFF.to_owned(), self.options.stack.clone());
            self.write(Write::create(
                Content {
                    id,
                    meta: Meta::default(),
                    spec,
                }
                .into(),
            ))?;
            name
        };
        Ok(ContentVersion {
            name,
            is_new: versions.is_empty(),
            changes_labels: false,
        })
    }

    /// Builds the transaction that runs `command` like the stack's service `name`. `undeployed` is the service's spec
    /// from the files, and applies only if the stack does not have that service.
    ///
    /// Fails if there is no such service, the stack runs too many commands, or a deployer asks for more than it could
    /// deploy.
    pub fn run(
        mut self,
        name: &str,
        undeployed: Option<&ServiceSpec>,
        command: &OneOff,
    ) -> Result<(ServiceId, Transaction), Refusal> {
        let store = self.before;
        let stack = self.options.stack.as_str();
        require_whole_stacks(store)?;
        let runs = store.services().filter_map(|it| it.spec.one_off_of());
        if runs.filter(|(of, _)| *of == stack).count() >= RUNS_MAX {
            let reason = format!("it already runs {RUNS_MAX} commands; wait until one has ended");
            return Err(Refusal::invalid("stack", reason));
        }
        let deployed = store
            .service_by_name(name)
            .filter(|it| it.spec.stack() == Some(stack));
        if self.options.is_deployer {
            deployer::check_one_off(deployed.map(|it| released_spec(store, it)), name, command)?;
        }
        let has_own_command = !command.args.is_empty() || command.entrypoint.is_some();
        if !has_own_command && deployed.is_some_and(|it| !it.spec.mode.is_job() && owns_data(store, it)) {
            return Err(Refusal::CannotRun {
                service: name.to_owned(),
                reason: "a second instance could corrupt its data; add the command to run",
            });
        }
        let original = match (deployed, undeployed) {
            (Some(service), _) => released_spec(store, service),
            (None, Some(spec)) => self.check_undeployed(spec).map(|()| spec)?,
            (None, None) => {
                let reason = "the stack has no such service; see `meshctl stack services`";
                return Err(Refusal::CannotRun {
                    service: name.to_owned(),
                    reason,
                });
            }
        };
        let suffix = ServiceId::new(self.entropy).to_string();
        let own_name = format!("{name:.48}-run-{}", &suffix[suffix.len() - 8..]);
        let spec = ServiceSpec {
            name: own_name.parse().map_err(|_| Refusal::invalid("name", own_name))?,
            registry_login: deployed
                .map_or(&original.registry_login, |it| &it.spec.registry_login)
                .clone(),
            ..job_spec(original, &format!("{stack}/{name}"), command)
        };
        let (id, mut transaction) = create_service(&self.plan.store, spec, self.now, self.entropy)?;
        if let Some((job, service)) = first_service(&mut transaction).zip(deployed) {
            inherit_pin(job, service);
        }
        self.add(transaction)?;
        Ok((id, self.plan.transaction))
    }

    /// Fails if the service that `spec` describes could start on another copy of a volume than its users expect.
    fn check_undeployed(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let store = self.before;
        if store.service_by_name(spec.name.as_str()).is_some() {
            return Err(Refusal::NameTaken {
                kind: ObjectKind::Service,
                name: spec.name.to_string(),
            });
        }
        let is_split = |name: &&str| store.volume(name).is_some() && !store.has_cluster_scope(name);
        match spec.task.node_volumes().find(is_split) {
            Some(name) => Err(Refusal::VolumeConflict {
                name: name.to_owned(),
                reason: "has a copy on each node; run the command with the service that uses the volume"
                    .to_owned(),
            }),
            None => Ok(()),
        }
    }
}

fn inherit_pin(job: &mut Service, service: &Service) {
    job.directory_pins
        .extend(service.directory_pins.get(&1).map(|pin| (1, pin.clone())));
}

/// Returns the spec of the job that runs `command` like `original`. `marker` is the value of [`ONE_OFF`].
fn job_spec(original: &ServiceSpec, marker: &str, command: &OneOff) -> ServiceSpec {
    let mut labels = original.labels.to_map();
    labels.retain(|key, _| INHERITED_LABELS.contains(&key.as_str()));
    labels.insert(ONE_OFF.to_owned(), marker.to_owned());
    if !original.task.container.options.host_network {
        labels.insert(label::ALLOW.to_owned(), "none".to_owned());
    }
    ServiceSpec {
        name: original.name.clone(),
        labels: labels.into(),
        mode: ServiceMode::ReplicatedJob {
            max_concurrent: 1,
            total_completions: 1,
        },
        task: task_spec(original.task.clone(), marker, command),
        endpoint: EndpointSpec {
            mode: EndpointMode::Dnsrr,
            ports: Vec::new(),
        },
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        registry_login: SecretString::default(),
        spelling: Spelling::default(),
    }
}

fn task_spec(mut task: TaskSpec, marker: &str, command: &OneOff) -> TaskSpec {
    task.restart = RestartPolicy {
        condition: RestartCondition::None,
        ..RestartPolicy::default()
    };
    // The command must fit on the node of its volumes, beside the service's own task.
    task.resources.reservations = ResourceAmount::default();
    for network in &mut task.networks {
        network.aliases.clear();
    }
    let container = &mut task.container;
    container.labels.remove(label::OWN_NAMES);
    container.labels.remove(label::UNTIL_EXIT);
    container.labels.insert(ONE_OFF.to_owned(), marker.to_owned());
    container.health = HealthConfig {
        test: HealthTest::Disabled,
        ..HealthConfig::default()
    };
    container.stop_signal = Some("SIGTERM".to_owned());
    // The idle main process reaps orphans, and the exec session has the terminal.
    container.options.init = Default::default();
    container.options.tty = false;
    container.options.open_stdin = false;
    if let Some(program) = &command.entrypoint {
        container.command = vec![program.clone()];
        container.args.clear();
    }
    if !command.args.is_empty() {
        container.args.clone_from(&command.args);
    }
    container.user = command.user.clone().or(container.user.take());
    container.dir = command.dir.clone().or(container.dir.take());
    task
}
