//! Handlers that plan, deploy and roll back a stack. [`mesh_core::command::stack`] builds the transaction.

pub mod images;

use std::collections::BTreeMap;

use axum::Json as JsonResponse;
use axum::extract::State;
use futures_util::{StreamExt, TryStreamExt, stream};
use mesh_api::decode::STACK_VALUES_MAX;
use mesh_api::engine::content::ContentSpec;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::{
    PlannedContent, PlannedService, ServiceEffect, StackOptions, StackPlan, StackProblem, StackRequest,
};
use mesh_convert::{content, network, service};
use mesh_core::command::stack::{Deployment, Effect, Options, Plan, Problem, deployer};
use mesh_core::command::{Refusal, create_network, set_attachable, share_volume};
use mesh_core::status;
use mesh_core::store::{ContentKind, Store, Transaction};
use mesh_model::id::{ConfigKind, SecretKind};
use mesh_model::object::Member;
use mesh_model::secret::SecretString;
use mesh_model::spec::{ServiceMode, ServiceSpec as Spec};
use mesh_model::version::NeedsUpgrade;
use mesh_rpc::clock::now;
use mesh_rpc::entropy::SystemEntropy;
use mesh_runtime::images::Digest;
use mesh_runtime::images::registries::Login;
use tokio::sync::OnceCell;

use crate::cluster::change::{check_own_certificates, commit};
use crate::cluster::{ClusterApi, audit};
use crate::docker::DockerApi;
use crate::docker::objects::image_pin::{self, Pinned, Resolutions};
use crate::docker::objects::replica_volumes::{self, Evidence};
use crate::docker::objects::services::{change_warnings, stored_login};
use crate::docker::registries::parse_login;
use crate::error::ApiError;
use crate::http::extract::{IsDeployer, Json, Params, Path};

/// Maximum number of images that one request looks up at the same time.
const LOOKUPS_MAX: usize = 16;
/// Maximum number of services, networks, secrets and configs in one request.
const OBJECTS_MAX: usize = 5000;
/// Maximum length of a commit's description, in bytes.
const COMMIT_MAX: usize = 80;

/// Handles `POST /mesh/v1/stacks/{name}/plan`.
///
/// Checks the `StackRequest` in the body, and returns the `StackPlan` of its deployment. Changes nothing.
pub async fn plan(
    State(api): State<ClusterApi>,
    Path(stack): Path,
    role: IsDeployer,
    Json(request): Json<StackRequest, STACK_VALUES_MAX>,
) -> Result<JsonResponse<StackPlan>, ApiError> {
    let store = api.cluster.manager()?.read().await?;
    let resolved = Resolved::new(&api, &store, options(stack, role, &request.options)?, request).await?;
    Ok(JsonResponse(
        match resolved.build_checked(&api, &store, false).await {
            Ok((plan, _)) => plan,
            Err(rejection) => StackPlan {
                problem: Some(rejection.problem),
                ..StackPlan::default()
            },
        },
    ))
}

/// Handles `POST /mesh/v1/stacks/{name}/deploy`.
///
/// Commits the `StackRequest` in the body as one transaction, and returns its `StackPlan` without waiting for the tasks.
/// Fails without changing anything if an object is rejected. The body can have 20 MiB.
pub async fn deploy(
    State(api): State<ClusterApi>,
    State(node): State<DockerApi>,
    Path(stack): Path,
    role: IsDeployer,
    Json(request): Json<StackRequest, STACK_VALUES_MAX>,
) -> Result<JsonResponse<StackPlan>, ApiError> {
    let replicated = api.cluster.manager()?;
    let store = replicated.read().await?;
    let resolved = Resolved::new(&api, &store, options(stack, role, &request.options)?, request).await?;
    let Options {
        stack, is_deployer, ..
    } = &resolved.options;
    if *is_deployer {
        for (wanted, image) in resolved.request.services.iter().zip(&resolved.images) {
            let named = image
                .pinned
                .image
                .as_deref()
                .filter(|_| image.is_planned)
                .unwrap_or(wanted.image());
            let login = Login::from_stored(image.login.expose());
            images::check_origin(&node, &store, stack, named, login).await?;
        }
    }
    let build = |store: &Store| resolved.build(store).map_err(|it| it.error);
    let bypass = "meshctl stack deploy --resolve-image never";
    let (_, planned) = resolved
        .build_checked(&api, &store, true)
        .await
        .map_err(|it| it.error)?;
    check_images(&api, &store, &planned, &resolved.unchecked_images, bypass).await?;
    let plan = commit(replicated.as_ref(), |store, _| {
        build(store).map(|(shown, plan)| (shown, plan.transaction))
    })
    .await?;
    if *is_deployer && let Err(error) = images::prune(&node, stack, 0).await {
        tracing::warn!(%error, stack, "cannot remove the stack's old images");
    }
    Ok(JsonResponse(plan))
}

/// Handles `POST /mesh/v1/stacks/{name}/rollback`.
///
/// Deploys an earlier revision again as a new one, and returns its `StackPlan` without waiting for the tasks. The body is
/// a `StackOptions`. Fails without changing anything if a service cannot be restored.
///
/// - `to`: the revision's number. The default is the `Parent` of the current revision.
/// - `dryRun`: only returns the `StackPlan`, and changes nothing.
/// - `noResolveImage`: does not check that the revision's images exist.
pub async fn rollback(
    State(api): State<ClusterApi>,
    Path(stack): Path,
    role: IsDeployer,
    params: Params,
    Json(request): Json<StackOptions>,
) -> Result<JsonResponse<StackPlan>, ApiError> {
    let to = params
        .number("to")?
        .map(|number| u32::try_from(number).unwrap_or(u32::MAX));
    let options = options(stack, role, &request)?;
    let build = |store: &Store| {
        let mut entropy = SystemEntropy;
        Deployment::new(store, &options, now(), &mut entropy)
            .roll_back(to)
            .map_err(|it| Rejection::of(it).error)
    };
    let replicated = api.cluster.manager()?;
    let store = replicated.read().await?;
    let planned = build(&store)?;
    if !params.flag("noResolveImage") {
        check_images(
            &api,
            &store,
            &planned,
            &[],
            "meshctl stack rollback --no-resolve-image",
        )
        .await?;
    }
    if params.flag("dryRun") {
        return Ok(JsonResponse(show_plan(&store, &planned)));
    }
    let plan = commit(replicated.as_ref(), |store, _| {
        build(store).map(|plan| (show_plan(store, &plan), plan.transaction))
    })
    .await?;
    Ok(JsonResponse(plan))
}

/// Fails if `plan` would replace a running task by one whose image neither a node nor its registry has. Even a start-first
/// update can stop the old task first, to make room. Skips the services named in `unchecked`. `bypass` is the command that
/// skips this check.
async fn check_images(
    api: &ClusterApi,
    before: &Store,
    plan: &Plan,
    unchecked: &[String],
    bypass: &str,
) -> Result<(), ApiError> {
    let inventory = OnceCell::new();
    for (name, effect) in &plan.services {
        let name = name.as_str();
        if *effect == Effect::ReplacesTasks
            && unchecked.iter().all(|it| it != name)
            && let Some(new) = plan.store.service_by_name(name)
        {
            image_pin::check_replacement(api, before, new, bypass, &inventory).await?;
        }
    }
    Ok(())
}

fn options(
    stack: String,
    IsDeployer(is_deployer): IsDeployer,
    wanted: &StackOptions,
) -> Result<Options, ApiError> {
    // A stack's name is the beginning of its services' names.
    service::name("the stack's name", &format!("{stack}_a"))?;
    Ok(Options {
        stack,
        user: audit::current_user(),
        is_deployer,
        prune: wanted.prune,
        confirms_opening: wanted.confirm_opening,
    })
}

/// A refused object, in the forms for a plan and for a deployment.
struct Rejection {
    problem: StackProblem,
    error: ApiError,
}

impl Rejection {
    fn new(kind: &str, name: &str, error: impl Into<ApiError>) -> Box<Self> {
        let error = error.into();
        let message = error.to_string();
        let subject = if name.is_empty() {
            String::new()
        } else {
            format!("{kind} {name}: ")
        };
        Box::new(Self {
            error: ApiError::new(error.status(), error.code(), subject + &message),
            problem: StackProblem {
                kind: kind.to_owned(),
                name: name.to_owned(),
                message,
                volume: None,
            },
        })
    }

    fn of(Problem { service, refusal }: Problem) -> Box<Self> {
        let volume = if let Refusal::VolumeConflict { name, .. } = &*refusal {
            Some(name.clone())
        } else {
            None
        };
        let mut rejection = match service {
            Some(name) => Self::new("service", name.as_str(), *refusal),
            None => Self::new("stack", "", *refusal),
        };
        rejection.problem.volume = volume;
        rejection
    }
}

/// A request whose images have been looked up.
struct Resolved {
    request: StackRequest,
    options: Options,
    /// One entry for each service.
    images: Vec<ResolvedImage>,
    /// The services whose images a registry has confirmed, or the client has declared to be available.
    unchecked_images: Vec<String>,
}

struct ResolvedImage {
    pinned: Pinned,
    /// The registry credentials that the service has after the deployment.
    login: SecretString,
    /// Whether the client has supplied the digest from its plan.
    is_planned: bool,
}

impl Resolved {
    async fn new(
        api: &ClusterApi,
        store: &Store,
        options: Options,
        mut request: StackRequest,
    ) -> Result<Self, ApiError> {
        if request.commit.len() > COMMIT_MAX || !request.commit.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ApiError::field(
                "Commit",
                format!("expected at most {COMMIT_MAX} visible ASCII characters"),
            ));
        }
        let StackRequest {
            services,
            networks,
            secrets,
            configs,
            shared_volumes,
            ..
        } = &request;
        if services.len() + networks.len() + secrets.len() + configs.len() + shared_volumes.len()
            > OBJECTS_MAX
        {
            return Err(ApiError::field(
                "the stack",
                format!("it has more than {OBJECTS_MAX} objects; split it"),
            ));
        }
        let resolutions = &Resolutions::default();
        let mut lookups = Vec::new();
        let mut unchecked_images = Vec::new();
        for wanted in &mut request.services {
            if options.is_deployer {
                // The lookup must use neither another service's credentials nor a registry of the deployer's choice.
                let own = deployer::own_service(store, &options.stack, &wanted.name, wanted.image())?;
                if let Some(container) = &wanted.task_template.container_spec {
                    for it in container.secrets.iter().flatten() {
                        deployer::check_reference::<SecretKind>(own, &it.secret_name)?;
                    }
                    for it in container.configs.iter().flatten() {
                        deployer::check_reference::<ConfigKind>(own, &it.config_name)?;
                    }
                }
            }
            let lookup = request.images.remove(&wanted.name).unwrap_or_default();
            if lookup
                .planned_digest
                .as_ref()
                .is_some_and(|digest| digest.parse::<Digest>().is_err())
            {
                return Err(ApiError::field("PlannedDigest", "expected sha256:DIGEST"));
            }
            unchecked_images.extend(lookup.assume_available.then(|| wanted.name.clone()));
            let current = store.service_by_name(&wanted.name).map(|it| &it.spec);
            let given = lookup
                .registry_auth
                .as_ref()
                .map(|text| parse_login(&text.0))
                .transpose()?
                .flatten();
            let given = given.map(|login| stored_login(&login.for_image(wanted.image())));
            let has_new_login = given.is_some();
            let login = given
                .or_else(|| current.map(|spec| spec.registry_login.clone()))
                .unwrap_or_default();
            lookups.push(async move {
                let stored = Login::from_stored(login.expose());
                let pinned = image_pin::pin(api, resolutions, &lookup, wanted, current, stored).await;
                pinned.check_login(has_new_login)?;
                Ok::<_, ApiError>(ResolvedImage {
                    pinned,
                    login,
                    is_planned: lookup.planned_digest.is_some(),
                })
            });
        }
        let images: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).try_collect().await?;
        unchecked_images.extend(registry_digests(&request, &images).into_keys());
        Ok(Self {
            request,
            options,
            images,
            unchecked_images,
        })
    }

    /// Works like [`Self::build`], and also checks the volumes that replicas begin to share. See [`Evidence`] for
    /// `needs_images`.
    async fn build_checked(
        &self,
        api: &ClusterApi,
        store: &Store,
        needs_images: bool,
    ) -> Result<(StackPlan, Plan), Box<Rejection>> {
        let (shown, plan) = self.build(store)?;
        let StackRequest {
            declares_version_3,
            ref shared_volumes,
            ..
        } = self.request;
        let evidence = Evidence {
            declares_version_3,
            shared: shared_volumes,
            needs_images,
        };
        replica_volumes::check(api, &plan, evidence)
            .await
            .map_err(Rejection::of)?;
        Ok((shown, plan))
    }

    fn build(&self, store: &Store) -> Result<(StackPlan, Plan), Box<Rejection>> {
        let Self {
            request,
            options,
            images,
            ..
        } = self;
        let entropy = &mut SystemEntropy;
        let mut deployment = Deployment::new(store, options, now(), entropy);
        let mut add = |kind, name: &str, command: &dyn Fn(&Store) -> Result<Transaction, ApiError>| {
            let added = command(deployment.store()).and_then(|transaction| Ok(deployment.add(transaction)?));
            added.map_err(|error| Rejection::new(kind, name, error))
        };
        for wanted in &request.networks {
            add("network", &wanted.name, &|store| {
                Ok(create_network(store, network::spec(wanted)?, now(), &mut SystemEntropy)?.1)
            })?;
        }
        for (name, value) in &request.attachable {
            add("network", name, &|store| {
                Ok(set_attachable(
                    store.find_network(name).map_err(Refusal::from)?,
                    *value,
                    now(),
                )?)
            })?;
        }
        let shared = request.shared_volumes.iter().map(String::as_str);
        let shared = shared.chain(ServiceSpec::shared_volumes(&request.services));
        // A deployer cannot add a mount, and the refusal of a new volume would reveal which names exist.
        for name in shared.filter(|_| !options.is_deployer) {
            add("volume", name, &|store| Ok(share_volume(store, name, now())))?;
        }
        let secrets = put_contents::<SecretKind>(&mut deployment, &request.secrets)?;
        let configs = put_contents::<ConfigKind>(&mut deployment, &request.configs)?;
        let members = request.services.iter().zip(images).map(|(wanted, image)| {
            member(deployment.store(), wanted.clone(), image, &secrets, &configs)
                .map_err(|error| Rejection::new("service", &wanted.name, error))
        });
        let members = members.collect::<Result<_, _>>()?;
        let plan = deployment
            .deploy(members, request.commit.clone())
            .map_err(Rejection::of)?;
        NeedsUpgrade::check(&plan.transaction.to_bytes(), store.cluster_version())
            .map_err(|refusal| ApiError::field("spec", refusal.to_string()))
            .and_then(|()| check_own_certificates(store, &plan.store, &plan.transaction))
            .map_err(|error| Rejection::new("stack", "", error))?;
        let mut shown = StackPlan {
            secrets,
            configs,
            registry_digests: registry_digests(request, images),
            ..show_plan(store, &plan)
        };
        shown
            .warnings
            .extend(images.iter().filter_map(|it| it.pinned.warning.clone()));
        Ok((shown, plan))
    }
}

/// Returns the digests that registries have reported for the `images` of `request`, by service name.
fn registry_digests(request: &StackRequest, images: &[ResolvedImage]) -> BTreeMap<String, String> {
    let services = request.services.iter().zip(images);
    services
        .filter_map(|(spec, image)| Some((spec.name.clone(), image.pinned.registry_digest.clone()?)))
        .collect()
}

fn put_contents<K: ContentKind>(
    deployment: &mut Deployment<'_>,
    wanted: &[ContentSpec],
) -> Result<Vec<PlannedContent>, Box<Rejection>> {
    let mut put = |wanted: &ContentSpec| -> Result<_, ApiError> {
        let found = deployment.put_content::<K>(content::spec(wanted)?)?;
        Ok(PlannedContent {
            name: wanted.name.clone(),
            version: found.name,
            is_new: found.is_new,
            changes_labels: found.changes_labels,
        })
    };
    wanted
        .iter()
        .map(|it| put(it).map_err(|error| Rejection::new(&K::KIND.to_string(), &it.name, error)))
        .collect()
}

fn member(
    store: &Store,
    mut wanted: ServiceSpec,
    image: &ResolvedImage,
    secrets: &[PlannedContent],
    configs: &[PlannedContent],
) -> Result<Member, ApiError> {
    if let Some(container) = &mut wanted.task_template.container_spec {
        for it in container.secrets.iter_mut().flatten() {
            (it.secret_id, it.secret_name) = reference::<SecretKind>(store, secrets, &it.secret_name)?;
        }
        for it in container.configs.iter_mut().flatten() {
            (it.config_id, it.config_name) = reference::<ConfigKind>(store, configs, &it.config_name)?;
        }
    }
    wanted.adopt_route_secrets(secrets);
    let spec = service::pinned_spec(&wanted, image.pinned.image.as_deref(), store)?;
    let keeps_scale = wanted
        .mode
        .is_none_or(|mode| mode.replicated.is_some_and(|it| it.replicas.is_none()));
    Ok(Member {
        spec: Spec {
            registry_login: image.login.clone(),
            ..spec
        },
        keeps_scale,
    })
}

/// Returns the ID and the name of the `planned` version of a secret or config, or else of the stored object `name`.
fn reference<K: ContentKind>(
    store: &Store,
    planned: &[PlannedContent],
    name: &str,
) -> Result<(String, String), Refusal> {
    let name = planned
        .iter()
        .find(|it| it.name == name)
        .map_or(name, |it| &it.version);
    let missing = || Refusal::ReferencesMissing {
        kind: K::KIND,
        names: vec![name.to_owned()],
    };
    Ok((
        K::table(store).by_name(name).ok_or_else(missing)?.id.to_string(),
        name.to_owned(),
    ))
}

fn show_plan(before: &Store, plan: &Plan) -> StackPlan {
    let mut shown = StackPlan {
        removed: plan
            .removed
            .iter()
            .map(|(kind, name)| format!("{kind} {name}"))
            .collect(),
        warnings: plan.warnings.clone(),
        revision: plan.revision,
        restores: plan.restores,
        is_unchanged: plan.transaction.writes.is_empty(),
        ..StackPlan::default()
    };
    let ambiguous_names = std::cell::OnceCell::new();
    for (name, effect) in &plan.services {
        let Some(new) = plan.store.service_by_name(name.as_str()) else {
            continue;
        };
        if *effect != Effect::Unchanged {
            let mut warnings = change_warnings(before, &plan.store, new.id, &ambiguous_names);
            warnings.retain(|it| !shown.warnings.contains(it));
            shown.warnings.extend(warnings);
        }
        shown.services.push(PlannedService {
            spec: show_by_names(&plan.store, &new.spec),
            current: before.service(new.id).map(|old| show_by_names(before, &old.spec)),
            effect: match effect {
                Effect::Created => ServiceEffect::Created,
                Effect::Unchanged => ServiceEffect::Unchanged,
                Effect::KeepsTasks => ServiceEffect::KeepsTasks,
                Effect::ReplacesTasks
                    if status::stops_first(new)
                        && new.spec.mode == (ServiceMode::Replicated { replicas: 1 }) =>
                {
                    ServiceEffect::Interrupts
                }
                Effect::ReplacesTasks => ServiceEffect::ReplacesTasks,
                Effect::RunsJob => ServiceEffect::RunsJob,
                Effect::RetriesJob => ServiceEffect::RetriesJob,
                Effect::RestartsTasks => ServiceEffect::RestartsTasks,
                Effect::ContinuesUpdate => ServiceEffect::ContinuesUpdate,
            },
        });
    }
    shown
}

/// Refers to networks, secrets and configs by name, because the IDs in a plan are not those of the deployment.
fn show_by_names(store: &Store, spec: &Spec) -> ServiceSpec {
    let mut shown = service::show_canonical(spec);
    for attachment in shown.task_template.networks.iter_mut().flatten() {
        if let Some(network) = attachment.target.parse().ok().and_then(|id| store.network(id)) {
            attachment.target = network.spec.name.to_string();
        }
    }
    if let Some(container) = &mut shown.task_template.container_spec {
        container
            .secrets
            .iter_mut()
            .flatten()
            .for_each(|reference| reference.secret_id.clear());
        container
            .configs
            .iter_mut()
            .flatten()
            .for_each(|reference| reference.config_id.clear());
    }
    shown
}
