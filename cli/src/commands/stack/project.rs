//! Determines the name of a stack and the meaning of its Compose files.

use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::{Service, ServiceSpec};
use mesh_api::label::STACK_DIALECT;
use mesh_compose::{Compose, Dialect, LoadContext};

use super::files::{FileFlags, warn};
use super::name::with_stack;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// The value of [`STACK_DIALECT`] for Compose's meaning. A service without the label has Swarm's meaning, because it
/// may come from Docker's CLI.
const COMPOSE: &str = "compose";

/// The Compose files of a stack, read in the stack's dialect.
pub struct Project {
    pub name: String,
    pub compose: Compose,
    pub context: LoadContext,
}

impl Project {
    /// Reads the files for the stack `name`, or for the stack that the project names. The dialect comes from the flag,
    /// or else from the deployed stack. A new stack gets `compose`. Fails if a file is invalid.
    pub async fn read(
        flags: &FileFlags,
        name: Option<&str>,
        client: &Client,
        output: &mut Output,
    ) -> Result<Self, CliError> {
        let mut files = flags.open()?;
        files.context.project_name = name.map(str::to_owned);
        let chosen = files.context.dialect;
        let preview = files.preview()?;
        let is_named = name.is_some();
        let name = name.map_or_else(|| files.project_name(&preview), |name| Ok(name.to_owned()))?;
        let is_implied = !is_named && preview.name() != Some(&name);
        if is_implied || flags.compose_file.is_empty() {
            let paths: Vec<_> = files.sources.iter().map(|file| file.name.as_str()).collect();
            output.note(&format!("Using {} for stack {name}", paths.join(", ")));
        }
        files.context.project_name = Some(name.clone());
        let services = client.services(&with_stack(Filters::default(), &name)).await?;
        let dialect = if chosen.is_some() {
            chosen
        } else {
            recorded(&services, &preview.service_names(&name))?
        };
        if chosen.is_none() && dialect == Some(Dialect::Swarm) && !preview.declares_version_3 {
            output.note(&format!(
                "Stack {name} keeps the dialect `swarm`. To change it, add `--dialect compose`."
            ));
        }
        let (compose, context) = files.read(dialect, true)?;
        warn(&compose.warnings, output);
        Ok(Self {
            name,
            compose,
            context,
        })
    }
}

/// Records `dialect` in the spec of a service.
pub fn record(dialect: Dialect, spec: &mut ServiceSpec) {
    match dialect {
        Dialect::Compose => spec.labels.insert(STACK_DIALECT.to_owned(), COMPOSE.to_owned()),
        Dialect::Swarm => spec.labels.remove(STACK_DIALECT),
    };
}

/// Returns the dialect of the deployed `services`, or `None` for a new stack. Prefers the services that are `defined`
/// in the files, because the others have missed the latest deployments. Fails if the services disagree.
fn recorded(services: &[Service], defined: &[String]) -> Result<Option<Dialect>, CliError> {
    let is_defined = |service: &Service| defined.contains(&service.spec.name);
    let has_defined = services.iter().any(is_defined);
    let specs = services
        .iter()
        .filter(|it| is_defined(it) || !has_defined)
        .map(|it| &it.spec);
    let (compose, swarm): (Vec<_>, Vec<_>) =
        specs.partition(|spec| spec.labels.get(STACK_DIALECT).is_some_and(|it| it == COMPOSE));
    match (compose.first(), swarm.first()) {
        (None, None) => Ok(None),
        (Some(_), None) => Ok(Some(Dialect::Compose)),
        (None, Some(_)) => Ok(Some(Dialect::Swarm)),
        (Some(one), Some(other)) => Err(CliError::Failed(format!(
            "service {} has the dialect `compose`, but {} has `swarm`; choose one with --dialect",
            one.name, other.name
        ))),
    }
}
