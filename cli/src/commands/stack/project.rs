//! Determines the name of a stack and the meaning of its Compose files.

use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::Service;
use mesh_api::label::STACK_DIALECT;
use mesh_api::mesh::StackStatus;
use mesh_compose::{Compose, Dialect, LoadContext, Overridden};

use super::env;
use super::files::FileFlags;
use super::name::{stack_path, with_stack};
use super::notices::Notices;
use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// The value of [`STACK_DIALECT`] for Compose's meaning. A service without the label has Swarm's meaning, because it
/// may come from Docker's CLI.
const COMPOSE: &str = "compose";

/// The reason why a command reads a stack's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// The command prints all notices.
    Diff,
    /// The command prints only new notices.
    Deploy,
    /// The command runs the service with this key, whatever its profiles are.
    Run(&'a str),
}

/// The Compose files of a stack, read in the stack's dialect and with its variables.
pub struct Project {
    pub name: String,
    pub compose: Compose,
    pub context: LoadContext,
    /// The status of the stack before the command.
    pub status: StackStatus,
    pub notices: Notices,
}

impl Project {
    /// Reads the files for the stack `name`, or for the stack that the project names. The dialect comes from the flag,
    /// or else from the deployed stack. A new stack gets `compose`. Fails if a file is invalid, or if the leader's meshd
    /// cannot plan the whole deployment.
    pub async fn read(
        flags: &FileFlags,
        name: Option<&str>,
        purpose: Purpose<'_>,
        client: &Client,
        output: &mut Output,
    ) -> Result<Self, CliError> {
        let mut files = flags.open()?;
        files.context.project_name = name.map(str::to_owned);
        if let Purpose::Run(service) = purpose {
            files.context.selected_service = Some(service.to_owned());
        }
        let is_named = name.is_some();
        let name = name.map_or_else(|| files.stack_name(), |name| Ok(name.to_owned()))?;
        let status = read_status(&name, client).await?;
        let overridden = files
            .context
            .add_stack_variables(env::read(&name, client).await?)?;
        let chosen = files.context.dialect;
        let preview = files.preview()?;
        let is_implied = !is_named && preview.name() != Some(&name);
        if (is_implied || flags.compose_file.is_empty()) && !matches!(purpose, Purpose::Run(_)) {
            let paths: Vec<_> = files.sources.iter().map(|file| file.name.as_str()).collect();
            output.note(&format!("Using {} for stack {name}", paths.join(", ")));
        }
        for value in &overridden {
            output.note(&describe(value, &name));
        }
        files.context.project_name = Some(name.clone());
        let services = client.services(&with_stack(Filters::default(), &name)).await?;
        let dialect = if chosen.is_some() {
            chosen
        } else {
            recorded(&services, &preview.service_names(&name))?
        };
        let mut notices = match purpose {
            Purpose::Diff => Notices::default(),
            Purpose::Deploy | Purpose::Run(_) => Notices::omitting(status.notices.clone()),
        };
        if chosen.is_none() && dialect == Some(Dialect::Swarm) && !preview.declares_version_3 {
            let text =
                format!("Stack {name} keeps the dialect `swarm`. To change it, add `--dialect compose`.");
            notices.note(&text, output);
        }
        let (compose, context) = files.read(dialect, true)?;
        notices.warn(&compose.warnings, output);
        Ok(Self {
            name,
            compose,
            context,
            status,
            notices,
        })
    }
}

/// Returns the status of `stack`. Fails if the leader would leave a part of the plan undone.
pub async fn read_status(stack: &str, client: &Client) -> Result<StackStatus, CliError> {
    let status: StackStatus = client.http().get(&stack_path(stack)).await?;
    if status.cluster_version.is_none() {
        return Err(CliError::Failed(
            "the leader runs meshd 0.4.0, which lacks what this command needs; nothing was changed. Upgrade the \
             managers, or use meshctl 0.4.0".to_owned(),
        ));
    }
    Ok(status)
}

fn describe(value: &Overridden, stack: &str) -> String {
    match value {
        Overridden::Local { name, path } => {
            let file = path.file_name().unwrap_or_default().display();
            format!(
                "Ignoring {name} in {file}, because stack {stack} stores another value; see `meshctl stack env`"
            )
        }
        Overridden::Stored { name } => {
            format!("Using the shell's {name} instead of the value that stack {stack} stores")
        }
    }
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
