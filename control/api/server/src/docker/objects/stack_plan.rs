//! Checks a whole stack by applying it to a copy of the store, and rolls a stack back.

use axum::Json as JsonResponse;
use axum::extract::State;
use mesh_api::engine::content::ContentSpec;
use mesh_api::engine::network::NetworkCreate;
use mesh_api::engine::service::{NAMESPACE_LABEL, ServiceSpec};
use mesh_api::mesh::{
    PlannedContent, PlannedService, StackPlan, StackProblem, StackRequest, StackRolledBack,
};
use mesh_convert::{content, network, service};
use mesh_core::command::{
    Refusal, StackRollback, create_content, create_network, create_service, remove_service, rollback_stack,
    share_volume, update_content, update_service,
};
use mesh_core::id::{ConfigKind, SecretKind};
use mesh_core::policy::{check_port_takeover, kept_labels};
use mesh_core::spec::ServiceSpec as Spec;
use mesh_core::store::{ContentKind, Store, Transaction};
use mesh_core::version::NeedsUpgrade;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;

use crate::cluster::ClusterApi;
use crate::cluster::change::commit;
use crate::error::ApiError;
use crate::http::extract::{Json, Path};

/// Handles `POST /mesh/v1/stacks/plan`.
///
/// Checks the objects in the `StackRequest` body as if they were deployed in order, and returns a `StackPlan`. Changes
/// nothing in the cluster, and does not look up images.
pub async fn plan(
    State(api): State<ClusterApi>,
    Json(request): Json<StackRequest>,
) -> Result<JsonResponse<StackPlan>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let mut planner = Planner { before: store.clone(), store, plan: StackPlan::default() };
    let deployment = planner.store.index();
    let problem = planner.run(request).err();
    Ok(JsonResponse(StackPlan { problem, deployment, ..planner.plan }))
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
    fn run(&mut self, request: StackRequest) -> Result<(), StackProblem> {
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
        for wanted in request.services {
            let problem = problem("service", &wanted.name);
            let planned = self.service(wanted).map_err(problem)?;
            self.plan.services.push(planned);
        }
        Ok(())
    }

    fn apply(&mut self, transaction: &Transaction) -> Result<(), ApiError> {
        NeedsUpgrade::check(&mesh_encoding::encode(transaction), self.store.cluster_version())
            .map_err(|refusal| ApiError::field("spec", refusal.to_string()))?;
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
        let version = |name: &str| match name.strip_prefix(&wanted.name)? {
            "" => Some(1),
            suffix => suffix.strip_prefix(".v")?.parse::<u32>().ok(),
        };
        let mut newest = 0;
        for found in K::table(&self.store).iter() {
            let name = found.spec.name.as_str();
            let Some(number) = version(name) else { continue };
            newest = newest.max(u64::from(number));
            let (data, labels) = (Some(&spec.data), spec.labels.clone());
            match update_content(&self.store, found.id, found.meta.version, name, data, labels, now()) {
                Ok(_) => {
                    return Ok(PlannedContent {
                        name: wanted.name.clone(),
                        version: name.to_owned(),
                        is_new: false,
                    });
                }
                Err(Refusal::OnlyLabels) => {}
                Err(refusal) => return Err(refusal.into()),
            }
        }
        let name = if newest == 0 { wanted.name.clone() } else { format!("{}.v{}", wanted.name, newest + 1) };
        let spec = content::spec(&ContentSpec { name: name.clone(), ..wanted.clone() })?;
        self.apply(&create_content::<K>(&self.store, spec, now(), &mut SystemEntropy)?.1)?;
        Ok(PlannedContent { name: wanted.name.clone(), version: name, is_new: true })
    }

    fn service(&mut self, mut wanted: ServiceSpec) -> Result<PlannedService, ApiError> {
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
        let spec = service::spec(&wanted, &self.store)?;
        let current = self.store.service_by_name(&wanted.name).cloned();
        let (id, transaction) = match &current {
            Some(it) => (it.id, update_service(&self.store, it.id, it.meta.version, spec, now())?),
            None => create_service(&self.store, spec, now(), &mut SystemEntropy)?,
        };
        self.apply(&transaction)?;
        let planned = self.store.service(id).ok_or(Refusal::OutOfSequence)?;
        check_port_takeover(&self.before, &self.store, &planned.spec, &wanted.labels)?;
        Ok(PlannedService {
            kept_policy: kept_labels(&planned.spec, &wanted.labels),
            spec: self.show(&planned.spec),
            current: current.map(|current| self.show(&current.spec)),
            is_failed_job: planned.spec.mode.is_job() && self.store.failed_task(planned).is_some(),
        })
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
