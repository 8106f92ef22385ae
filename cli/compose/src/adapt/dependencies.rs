//! Validates `depends_on`. A service becomes a job if another service waits for it to complete.

use std::collections::BTreeSet;

use super::ignored;
use crate::ComposeError;
use crate::model::{Condition, Project};

/// Drops optional dependencies that do not exist, and turns each `service_completed_successfully` dependency into a
/// job. Fails if a required dependency does not exist.
pub fn adapt(project: &mut Project, warnings: &mut Vec<ComposeError>) -> Result<(), ComposeError> {
    let names: BTreeSet<String> = project.services.keys().cloned().collect();
    let mut jobs = BTreeSet::new();
    for (name, service) in &mut project.services {
        for (missing, dependency) in service
            .depends_on
            .extract_if(.., |other, _| !names.contains(other))
        {
            let key = format!("services.{name}.depends_on.{missing}");
            if dependency.required != Some(false) {
                let message = "undefined service; define it, enable its profile, or set `required: false`";
                return Err(ComposeError::new(key, message));
            }
            warnings.push(ignored(key, "the optional service is not part of the stack"));
        }
        let awaited = service
            .depends_on
            .iter()
            .filter(|(_, it)| it.condition == Condition::Completed);
        jobs.extend(awaited.map(|(other, _)| other.clone()));
    }
    for (name, service) in project
        .services
        .iter_mut()
        .filter(|(name, _)| jobs.contains(*name))
    {
        let deploy = &mut service.deploy;
        match deploy.mode.as_str() {
            "" | "replicated" => "replicated-job".clone_into(&mut deploy.mode),
            "global" => "global-job".clone_into(&mut deploy.mode),
            _ => continue,
        }
        if service.restart.is_empty() {
            "no".clone_into(&mut service.restart);
        }
        for (key, config) in [
            ("update_config", &mut deploy.update_config),
            ("rollback_config", &mut deploy.rollback_config),
        ] {
            if config.take().is_some() {
                let reason = "another service waits for this service to complete, so it runs as a job";
                warnings.push(ignored(format!("services.{name}.deploy.{key}"), reason));
            }
        }
    }
    Ok(())
}

/// Returns the service names in topological order, with dependencies first. Fails if the dependencies form a cycle.
pub fn start_order(project: &Project) -> Result<Vec<&str>, ComposeError> {
    let mut order = Vec::new();
    let mut done = BTreeSet::new();
    for first in project.services.keys() {
        let mut path = vec![first.as_str()];
        while let Some(&name) = path.last() {
            let mut dependencies = project
                .services
                .get(name)
                .into_iter()
                .flat_map(|it| it.depends_on.keys());
            let Some(next) = dependencies.find(|other| !done.contains(other.as_str())) else {
                order.extend(path.pop().filter(|name| done.insert(*name)));
                continue;
            };
            if let Some(at) = path.iter().position(|earlier| earlier == next) {
                let message = format!("dependency cycle: {} -> {next}", path[at..].join(" -> "));
                return Err(ComposeError::new(
                    format!("services.{name}.depends_on.{next}"),
                    message,
                ));
            }
            path.push(next);
        }
    }
    Ok(order)
}
