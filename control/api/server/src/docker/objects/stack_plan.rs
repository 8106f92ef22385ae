//! Checks a whole stack by applying it to a copy of the store, and rolls a stack back.

use std::collections::BTreeSet;

use axum::Json as JsonResponse;
use axum::extract::State;
use futures_util::{StreamExt, stream};
use mesh_api::engine::content::ContentSpec;
use mesh_api::engine::network::NetworkCreate;
use mesh_api::engine::service::{NAMESPACE_LABEL, ServiceSpec};
use mesh_api::mesh::{
    ImageLookup, PlannedContent, PlannedService, ServiceEffect, StackPlan, StackProblem, StackRequest,
    StackRolledBack,
};
use mesh_convert::{content, network, service};
use mesh_core::command::{
    Refusal, StackRollback, create_content, create_network, create_service, has_unfinished_update,
    record_deployment, remove_service, rollback_stack, share_volume, update_content, update_service,
};
use mesh_core::id::{ConfigKind, SecretKind};
use mesh_core::object::Service;
use mesh_core::policy::{check_port_takeover, kept_labels};
use mesh_core::secret::SecretString;
use mesh_core::spec::ServiceSpec as Spec;
use mesh_core::store::{ContentKind, Object, Store, Transaction, Write};
use mesh_core::version::NeedsUpgrade;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use mesh_runtime::images::registries::Login;

use super::image_pin;
use super::services::stored_login;
use crate::cluster::ClusterApi;
use crate::cluster::change::{check_own_certificates, commit};
use crate::docker::registries::parse_login;
use crate::error::ApiError;
use crate::http::extract::{Json, Path};

/// Maximum number of images that one plan looks up at the same time.
const LOOKUPS_MAX: usize = 16;

/// Handles `POST /mesh/v1/stacks/plan`.
///
/// Checks the objects in the `StackRequest` body as if they were deployed in order, and returns a `StackPlan`. Changes
/// nothing in the cluster. The planned specs contain the pinned images.
pub async fn plan(
    State(api): State<ClusterApi>,
    Json(mut request): Json<StackRequest>,
) -> Result<JsonResponse<StackPlan>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let (mut logins, mut lookups) = (Vec::new(), Vec::new());
    for wanted in &mut request.services {
        let lookup = request.images.remove(&wanted.name).unwrap_or_default();
        let current = store.service_by_name(&wanted.name).map(|it| &it.spec);
        let stored = registry_login(wanted, &lookup, current)?;
        let login = Login::from_json(stored.expose()).ok().flatten();
        logins.push(stored);
        let image = current.map(|spec| spec.task.container.image.as_str());
        lookups.push(image_pin::pin(&api, !lookup.resolve, wanted, image, login));
    }
    let warnings: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).collect().await;
    let warnings = warnings.into_iter().flatten().collect();
    let plan = StackPlan { deployment: store.index(), warnings, ..StackPlan::default() };
    let mut planner = Planner { before: store.clone(), store, plan };
    let problem = planner.run(request, logins).err();
    Ok(JsonResponse(StackPlan { problem, ..planner.plan }))
}

/// Returns the registry credentials that the service has after the deployment. Fails if those in `lookup` are malformed.
fn registry_login(
    wanted: &ServiceSpec,
    lookup: &ImageLookup,
    current: Option<&Spec>,
) -> Result<SecretString, ApiError> {
    let image = wanted.task_template.container_spec.as_ref().map_or("", |container| &container.image);
    let given = lookup.registry_auth.as_ref().map(|text| parse_login(&text.0)).transpose()?.flatten();
    let given = given.map(|login| stored_login(&login.for_image(image)));
    Ok(given.or_else(|| current.map(|spec| spec.registry_login.clone())).unwrap_or_default())
}

/// Handles `POST /mesh/v1/stacks/{name}/rollback`.
///
/// Starts to return the services of a stack to the specs that they had before its last deployment, and returns a
/// `StackRolledBack`. Jobs do not run again. Fails without changing anything if a service cannot be restored.
pub async fn rollback(
    State(api): State<ClusterApi>,
    Path(name): Path,
) -> Result<JsonResponse<StackRolledBack>, ApiError> {
    let replicated = api.cluster.manager()?;
    let done = commit(replicated.as_ref(), |store, _| {
        let members: Vec<_> =
            store.services().filter(|it| it.spec.labels.get(NAMESPACE_LABEL) == Some(&name)).collect();
        let (StackRollback { restored, notes }, transaction) = rollback_stack(store, &members, now())?;
        Ok((
            StackRolledBack { services: restored.iter().map(ToString::to_string).collect(), warnings: notes },
            transaction,
        ))
    });
    Ok(JsonResponse(done.await?))
}

struct Planner {
    /// The store before the deployment.
    before: Store,
    /// A private copy of the store, to which the planned changes are applied one by one.
    store: Store,
    plan: StackPlan,
}

impl Planner {
    fn run(&mut self, request: StackRequest, logins: Vec<SecretString>) -> Result<(), StackProblem> {
        let problem = |kind: &'static str, name: &str| {
            let (kind, name) = (kind.to_owned(), name.to_owned());
            move |error: ApiError| StackProblem { kind, name, message: error.to_string() }
        };
        for wanted in &request.networks {
            self.network(wanted).map_err(problem("network", &wanted.name))?;
        }
        for name in &request.removed_services {
            self.remove(name).map_err(problem("service", name))?;
        }
        for wanted in &request.secrets {
            let planned = self.content::<SecretKind>(wanted).map_err(problem("secret", &wanted.name))?;
            self.plan.secrets.push(planned);
        }
        for wanted in &request.configs {
            let planned = self.content::<ConfigKind>(wanted).map_err(problem("config", &wanted.name))?;
            self.plan.configs.push(planned);
        }
        for name in ServiceSpec::shared_volumes(&request.services) {
            self.apply(&share_volume(&self.store, name, now())).map_err(problem("volume", name))?;
        }
        for (wanted, login) in request.services.into_iter().zip(logins) {
            let problem = problem("service", &wanted.name);
            let planned = self.service(wanted, login).map_err(problem)?;
            self.plan.services.push(planned);
        }
        self.plan.obsolete_secrets = self.obsolete::<SecretKind>(&self.plan.secrets);
        self.plan.obsolete_configs = self.obsolete::<ConfigKind>(&self.plan.configs);
        Ok(())
    }

    /// Returns the names of the stack's secrets or configs that have been superseded and that nothing needs any more.
    /// These are the versions before those in `planned`, and objects with other names that only a rollback has needed
    /// so far. Any other version stays, because `meshctl secret rotate` may have stored the only copy of its data.
    fn obsolete<K: ContentKind>(&self, planned: &[PlannedContent]) -> Vec<String> {
        let services = &self.plan.services;
        let Some(stack) = services.iter().find_map(|it| it.spec.labels.get(NAMESPACE_LABEL)) else {
            return Vec::new();
        };
        let members = services.iter().filter_map(|it| self.before.service_by_name(&it.spec.name));
        let of_routes = |spec| K::table(&self.store).of_routes(spec);
        let of_tasks = |spec| K::references(spec).map(|(id, _)| id);
        let used: BTreeSet<_> = members
            .flat_map(|it| it.specs())
            .flat_map(|it| of_tasks(&it.task).chain(of_routes(it)))
            .collect();
        let mut needed: BTreeSet<_> = self.store.needed_task_specs().flat_map(of_tasks).collect();
        needed.extend(self.store.services().flat_map(|it| it.specs()).flat_map(of_routes));
        let own =
            K::table(&self.store).iter().filter(|it| it.spec.labels.get(NAMESPACE_LABEL) == Some(stack));
        let obsolete = own.filter(|found| {
            let name = found.spec.name.as_str();
            let is_older =
                |it: &PlannedContent| Some(version(name, &it.name)? < version(&it.version, &it.name)?);
            let may_be_rotated =
                name.rsplit_once(".v").is_some_and(|(base, _)| version(name, base).is_some());
            let is_dropped = used.contains(&found.id) && !may_be_rotated;
            let is_superseded = planned.iter().filter_map(is_older).min().unwrap_or(is_dropped);
            is_superseded && !needed.contains(&found.id)
        });
        obsolete.map(|found| found.spec.name.to_string()).collect()
    }

    fn apply(&mut self, transaction: &Transaction) -> Result<(), ApiError> {
        NeedsUpgrade::check(&mesh_encoding::encode(transaction), self.store.cluster_version())
            .map_err(|refusal| ApiError::field("spec", refusal.to_string()))?;
        check_own_certificates(&self.store, transaction)?;
        let applied = self.store.apply(self.store.index() + 1, transaction);
        applied
            .map(drop)
            .map_err(|conflict| ApiError::Cluster { message: conflict.to_string(), retry: false })
    }

    fn network(&mut self, wanted: &NetworkCreate) -> Result<(), ApiError> {
        let (_, transaction) =
            create_network(&self.store, network::spec(wanted)?, now(), &mut SystemEntropy)?;
        self.apply(&transaction)
    }

    fn remove(&mut self, name: &str) -> Result<(), ApiError> {
        let id = self.store.find_service(name).map_err(Refusal::from)?.id;
        self.apply(&remove_service(&self.store, id, now())?)
    }

    /// Finds the version of a secret or config whose data matches `wanted`, or plans a new version if none matches.
    /// Versions are named `NAME`, `NAME.v2`, `NAME.v3` and so on, as with `meshctl secret rotate`.
    fn content<K: ContentKind>(&mut self, wanted: &ContentSpec) -> Result<PlannedContent, ApiError> {
        let spec = content::spec(wanted)?;
        let mut newest = 0;
        for found in K::table(&self.store).iter() {
            let name = found.spec.name.as_str();
            let Some(number) = version(name, &wanted.name) else { continue };
            newest = newest.max(u64::from(number));
            let (data, labels) = (Some(&spec.data), spec.labels.clone());
            match update_content(&self.store, found.id, found.meta.version, name, data, labels, now()) {
                Ok(_) => {
                    return Ok(PlannedContent {
                        name: wanted.name.clone(),
                        version: name.to_owned(),
                        is_new: false,
                        changes_labels: found.spec.labels != spec.labels,
                    });
                }
                Err(Refusal::OnlyLabels) => {}
                Err(refusal) => return Err(refusal.into()),
            }
        }
        let name = if newest == 0 { wanted.name.clone() } else { format!("{}.v{}", wanted.name, newest + 1) };
        let spec = content::spec(&ContentSpec { name: name.clone(), ..wanted.clone() })?;
        self.apply(&create_content::<K>(&self.store, spec, now(), &mut SystemEntropy)?.1)?;
        Ok(PlannedContent { name: wanted.name.clone(), version: name, is_new: true, changes_labels: false })
    }

    fn service(
        &mut self,
        mut wanted: ServiceSpec,
        registry_login: SecretString,
    ) -> Result<PlannedService, ApiError> {
        if let Some(container) = &mut wanted.task_template.container_spec {
            for it in container.secrets.iter_mut().flatten() {
                (it.secret_id, it.secret_name) =
                    self.reference::<SecretKind>(&self.plan.secrets, &it.secret_name)?;
            }
            for it in container.configs.iter_mut().flatten() {
                (it.config_id, it.config_name) =
                    self.reference::<ConfigKind>(&self.plan.configs, &it.config_name)?;
            }
        }
        wanted.adopt_route_secrets(&self.plan.secrets);
        let spec = Spec { registry_login, ..service::spec(&wanted, &self.store)? };
        let current = self.store.service_by_name(&wanted.name).cloned();
        let (id, mut transaction) = match &current {
            Some(it) => (it.id, update_service(&self.store, it.id, it.meta.version, spec, now())?),
            None => create_service(&self.store, spec, now(), &mut SystemEntropy)?,
        };
        record_deployment(&self.store, &mut transaction, self.plan.deployment);
        self.apply(&transaction)?;
        let planned = self.store.service(id).ok_or(Refusal::OutOfSequence)?;
        check_port_takeover(&self.before, &self.store, &planned.spec, &wanted.labels)?;
        Ok(PlannedService {
            kept_policy: kept_labels(&planned.spec, &wanted.labels),
            spec: self.show(&planned.spec),
            effect: current.as_ref().map(|old| self.effect(old, planned, &transaction)).unwrap_or_default(),
            current: current.map(|current| self.show(&current.spec)),
            is_failed_job: planned.spec.mode.is_job() && self.store.failed_task(planned).is_some(),
        })
    }

    /// Returns the effect of `transaction`, which has changed a service from `old` to `new`.
    fn effect(&self, old: &Service, new: &Service, transaction: &Transaction) -> ServiceEffect {
        let is_same =
            old.spec == new.spec && old.release.dropped_private_ports == new.release.dropped_private_ports;
        let starts_update =
            new.spec_version != old.spec_version && new.update.as_ref().is_some_and(|it| it.slots > 0);
        if old.job.as_ref().map(|job| job.iteration) != new.job.as_ref().map(|job| job.iteration) {
            ServiceEffect::RunsJob
        } else if starts_update && !(is_same && old.canary().is_some()) {
            ServiceEffect::ReplacesTasks
        } else if transaction.writes.iter().any(|it| matches!(it, Write::Put { object: Object::Task(_), .. }))
        {
            ServiceEffect::RestartsTasks
        } else if !is_same || transaction.writes.len() > 1 {
            ServiceEffect::KeepsTasks
        } else if has_unfinished_update(&self.before, old) {
            ServiceEffect::ContinuesUpdate
        } else {
            ServiceEffect::Unchanged
        }
    }

    /// Resolves a reference to the secret or config `name` to an ID and a versioned name, such as `key.v2`. Uses the
    /// version in `planned` if there is one. Fails if the object does not exist.
    fn reference<K: ContentKind>(
        &self,
        planned: &[PlannedContent],
        name: &str,
    ) -> Result<(String, String), Refusal> {
        let name = planned.iter().find(|it| it.name == name).map_or(name, |it| &it.version);
        let missing = || Refusal::ReferencesMissing { kind: K::KIND, names: vec![name.to_owned()] };
        Ok((K::table(&self.store).by_name(name).ok_or_else(missing)?.id.to_string(), name.to_owned()))
    }

    /// Converts a spec to its API representation. Refers to networks, secrets and configs by name, because the IDs of
    /// planned objects exist only in the private copy of the store.
    fn show(&self, spec: &Spec) -> ServiceSpec {
        let mut shown = service::show_spec(spec);
        for attachment in shown.task_template.networks.iter_mut().flatten() {
            if let Ok(network) = self.store.find_network(&attachment.target) {
                attachment.target = network.spec.name.to_string();
            }
        }
        if let Some(container) = &mut shown.task_template.container_spec {
            container.secrets.iter_mut().flatten().for_each(|reference| reference.secret_id.clear());
            container.configs.iter_mut().flatten().for_each(|reference| reference.config_id.clear());
        }
        shown
    }
}

/// Returns the version number of the secret or config `name`, or `None` if the object is not a version of `base`.
fn version(name: &str, base: &str) -> Option<u32> {
    match name.strip_prefix(base)? {
        "" => Some(1),
        suffix => suffix.strip_prefix(".v")?.parse().ok(),
    }
}
