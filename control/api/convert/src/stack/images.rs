//! Chooses the image of each service of a stack: a promoted one, its current one, or a name that is looked up afterwards.

use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::{ImageLookup, ServiceFacts, StackRequest};
use mesh_core::command::stack::{deployer, released_spec};
use mesh_core::status::rollout::{Observer, State};
use mesh_core::store::Store;
use mesh_model::image::normalize;
use mesh_model::label::STACK_IMAGE;
use mesh_model::object::Service;
use mesh_model::time::Timestamp;

use crate::service::show_spec;

/// The reason why the services of a stack cannot get their images.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("service {service} has no image yet; add --build, or set `image`")]
    NotBuilt { service: String },
    #[error(
        "stack {stack} has no revision that runs, so its images are not tested; see `meshctl stack history {stack}`"
    )]
    NotTested { stack: String },
    #[error(
        "stack {stack} has no built image for service {service}; deploy the same files there with --build first"
    )]
    NotPromoted { stack: String, service: String },
}

/// Chooses the images of `request` for `stack`, and adjusts their lookups. Returns a notice for each service that borrows the
/// built image of another.
pub fn choose(
    request: &mut StackRequest,
    stack: &str,
    is_deployer: bool,
    store: &Store,
    now: Timestamp,
) -> Result<Vec<String>, ImageError> {
    if let Some(origin) = &request.images_from {
        check_tested(store, origin, now)?;
    }
    let no_facts = ServiceFacts::default();
    let mut notices = Vec::new();
    for wanted in &mut request.services {
        let facts = request.facts.get(&wanted.name).unwrap_or(&no_facts);
        let lookup = request.images.entry(wanted.name.clone()).or_default();
        let own = store
            .service_by_name(&wanted.name)
            .filter(|it| it.spec.stack() == Some(stack));
        let same_image = own.filter(|it| {
            it.spec
                .labels
                .get(STACK_IMAGE)
                .is_some_and(|name| name == wanted.image())
        });
        if wanted.image().contains('@') {
            continue;
        }
        if is_deployer && let Some(service) = same_image.filter(|it| !deployer::may_change(&it.spec)) {
            // A tag that has moved must not block the release of the services that a deployer may change.
            lookup.refresh = false;
            lookup.resolve = false;
            adopt(wanted, &show_spec(&service.spec), facts);
            continue;
        }
        if let Some(origin) = &request.images_from
            && promote(wanted, facts, stack, origin, store)?
        {
            continue;
        }
        let current = same_image
            .map(AsRef::as_ref)
            .or_else(|| user_of_build(wanted, facts, stack, store));
        let current = current.map(|it| show_spec(released_spec(store, it)));
        let has_history = store.current_revision(stack).is_some();
        notices.extend(keep_current(
            wanted,
            current.as_ref(),
            facts,
            lookup,
            has_history,
        )?);
    }
    Ok(notices)
}

fn check_tested(store: &Store, stack: &str, now: Timestamp) -> Result<(), ImageError> {
    let is_tested = store.current_revision(stack).is_some_and(|revision| {
        let status = Observer::new(revision.since).stack_rollout(store, revision, now);
        let is_intact = !status
            .members
            .iter()
            .any(|it| it.service.is_none_or(|own| !it.member.defines(&own.spec.task)));
        is_intact && (revision.has_succeeded || matches!(status.state, State::Complete(_)))
    });
    if is_tested {
        Ok(())
    } else {
        Err(ImageError::NotTested {
            stack: stack.to_owned(),
        })
    }
}

/// Gives `wanted` the digest of its counterpart in the stack `origin`. Returns whether it did.
///
/// An image that is not built is promoted only under the same name and tag, so that a newer database in staging does not
/// upgrade production.
fn promote(
    wanted: &mut ServiceSpec,
    facts: &ServiceFacts,
    stack: &str,
    origin: &str,
    store: &Store,
) -> Result<bool, ImageError> {
    let name = wanted
        .name
        .strip_prefix(stack)
        .map(|rest| format!("{origin}{rest}"));
    let tested = name
        .and_then(|name| store.service_by_name(&name))
        .filter(|it| it.spec.stack() == Some(origin));
    let pinned = tested.and_then(|it| Some((it, it.spec.task.container.image.split_once('@')?)));
    let is_built = facts.build_context.is_some();
    let Ok(own) = normalize(wanted.image()) else {
        return Ok(false);
    };
    match pinned {
        Some((service, (name, digest))) if is_built || name == own => {
            adopt(wanted, &show_spec(&service.spec), facts);
            *image(wanted) = format!("{own}@{digest}");
            Ok(true)
        }
        None if is_built => Err(ImageError::NotPromoted {
            stack: origin.to_owned(),
            service: wanted.name.clone(),
        }),
        _ => Ok(false),
    }
}

/// Gives `wanted` the image of `current` if its lookup or its build section asks for that.
fn keep_current(
    wanted: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
    facts: &ServiceFacts,
    lookup: &mut ImageLookup,
    has_history: bool,
) -> Result<Option<String>, ImageError> {
    let Some(current) = current else {
        if facts.has_generated_image_name {
            return Err(ImageError::NotBuilt {
                service: wanted.name.clone(),
            });
        }
        return Ok(None);
    };
    // A registry may have an unrelated image under a generated name. After a rollback, the tag of a built image still
    // names the failed release.
    let was_built = facts.build_context.is_some() && has_history && current.image().contains('@');
    let keeps_build = facts.has_generated_image_name || (was_built && !facts.has_pull_policy);
    if keeps_build {
        lookup.resolve = false;
        lookup.refresh = false;
    }
    let name = std::mem::take(image(wanted));
    adopt(wanted, current, facts);
    if lookup.refresh {
        *image(wanted) = name;
    }
    Ok((keeps_build && current.name != wanted.name)
        .then(|| format!("Service {} gets the built image of {}", wanted.name, current.name)))
}

/// Gives `wanted` the image of `other`, and for a built image also its platforms.
fn adopt(wanted: &mut ServiceSpec, other: &ServiceSpec, facts: &ServiceFacts) {
    other.image().clone_into(image(wanted));
    if facts.build_context.is_some() {
        let platforms = other
            .task_template
            .placement
            .iter()
            .flat_map(|it| it.platforms.clone());
        wanted.task_template.placement.get_or_insert_default().platforms = platforms.collect();
    }
}

/// Returns a service of `stack` that runs a build of the image of `wanted`.
fn user_of_build<'s>(
    wanted: &ServiceSpec,
    facts: &ServiceFacts,
    stack: &str,
    store: &'s Store,
) -> Option<&'s Service> {
    facts.build_context.as_ref()?;
    let name = normalize(wanted.image()).ok()?;
    let is_user = |service: &&Service| {
        let written = service.spec.labels.get(STACK_IMAGE);
        written.is_some_and(|it| normalize(it).as_ref() == Ok(&name))
            && show_spec(&service.spec).image().contains('@')
    };
    // A rollback of release 0.4.0 has left the jobs at the newer build.
    store
        .stack_services(stack)
        .map(AsRef::as_ref)
        .filter(is_user)
        .min_by_key(|it| it.spec.mode.is_job())
}

fn image(spec: &mut ServiceSpec) -> &mut String {
    &mut spec.task_template.container_spec.get_or_insert_default().image
}
