//! Prepares the volumes that replace the relative paths which a stack mounts.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use clap::ValueEnum;
use hyper::Method;
use mesh_api::engine::filter::Filters;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::mesh::{ClusterVolumes, VolumeRestored};
use mesh_api::percent_encode;
use mesh_compose::{NewVolume, Stack};

use crate::client::Client;
use crate::error::CliError;
use crate::http::upload::Source;
use crate::output::Output;
use crate::output::byte_counter::ByteCounter;
use crate::prompt;
use crate::terminal::stdin_is_terminal;

/// The user ID, group ID and mode of a directory that Docker creates for a bind mount.
const DEFAULT_ATTRIBUTES: (u32, u32, u32) = (0, 0, 0o755);

/// The values of `--fill-volumes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fill {
    /// Copy the directory's content into the volume
    #[value(alias = "y")]
    Yes,
    /// Start with an empty volume
    #[value(alias = "n")]
    No,
}

/// Returns the names of the volumes on all nodes, including the known volumes of unreachable nodes.
pub async fn volume_names(client: &Client) -> Result<BTreeSet<String>, CliError> {
    let ClusterVolumes { volumes, .. } = client.http().get("/mesh/v1/volumes").await?;
    Ok(volumes.into_iter().map(|volume| volume.name).collect())
}

/// Returns the volumes that replace a directory which several tasks of one service mount. On the client, those tasks
/// would see the same files. A global service keeps a copy on each node.
pub fn shared(stack: &Stack) -> impl Iterator<Item = &str> {
    let has_peers = |spec: &&ServiceSpec| {
        spec.mode.as_ref().is_some_and(|mode| {
            mode.replicated_job.is_some() || mode.replicated.as_ref().is_some_and(|it| it.replicas > Some(1))
        })
    };
    stack
        .services
        .iter()
        .filter(has_peers)
        .flat_map(sources)
        .filter(|name| stack.client_paths.volumes.contains_key(*name))
}

fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task_template
        .container_spec
        .iter()
        .flat_map(|it| &it.mounts)
        .map(|mount| mount.source.as_str())
}

/// Fails if some tasks would not get the files with which `volume` is about to be filled.
fn check_fill(stack: &Stack, volume: &NewVolume) -> Result<(), CliError> {
    let mut users = stack
        .services
        .iter()
        .filter(|spec| sources(spec).any(|name| name == volume.name));
    let is_global = |spec: &ServiceSpec| {
        spec.mode
            .as_ref()
            .is_some_and(|it| it.global.is_some() || it.global_job.is_some())
    };
    if !users.all(is_global) {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "cannot fill volume {}, because a global service has a copy on each node; mount the directory read-only, or \
         use `--fill-volumes no`",
        volume.name
    )))
}

/// Returns the name of `volume` and its initial content.
pub fn describe(volume: &NewVolume, fill: Option<Fill>) -> String {
    let NewVolume { name, dir, .. } = volume;
    match if volume.has_content { fill } else { Some(Fill::No) } {
        Some(Fill::Yes) => format!("{name} (filled from {})", dir.display()),
        Some(Fill::No) => format!("{name} (empty)"),
        None => format!("{name} (filled from {} if you choose so)", dir.display()),
    }
}

/// Returns for each new volume whether its directory fills it. Changes nothing.
///
/// Fails if a directory has content, `fill` is `None` and the user cannot be asked.
pub fn choose_fills(stack: &Stack, fill: Option<Fill>, output: &mut Output) -> Result<Vec<Fill>, CliError> {
    let paths = &stack.client_paths;
    let choose = |volume: &NewVolume| match fill {
        _ if !volume.has_content => Ok(Fill::No),
        Some(fill) => Ok(fill),
        None => ask(volume, output),
    };
    let choices = paths
        .new_volumes
        .iter()
        .map(choose)
        .collect::<Result<Vec<_>, _>>()?;
    for (volume, _) in paths
        .new_volumes
        .iter()
        .zip(&choices)
        .filter(|(_, fill)| **fill == Fill::Yes)
    {
        check_fill(stack, volume)?;
    }
    Ok(choices)
}

/// Creates the new volumes that need files, subdirectories or an owner. The
/// first task creates any other volume on its node.
pub async fn create_volumes(
    stack: &Stack,
    choices: Vec<Fill>,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let paths = &stack.client_paths;
    for (volume, fill) in paths.new_volumes.iter().zip(choices) {
        if fill == Fill::No && volume.subpaths.is_empty() && attributes(&volume.dir) == DEFAULT_ATTRIBUTES {
            continue;
        }
        output.line(&format!("Creating volume {}", describe(volume, Some(fill))))?;
        let (node, name, owned) = (first_node(client).await?, &volume.name, volume.clone());
        let archive = Source::generated(volume.dir.display().to_string(), move |to| pack(&owned, fill, to))?;
        // Without `force`, the node refuses to replace a volume that has data.
        let path = format!("/mesh/v1/volumes/{}/archive?node={node}", percent_encode(name));
        let archive = archive.with_progress(ByteCounter::new("Sent"));
        let created: Result<VolumeRestored, _> = client.http().upload(Method::PUT, &path, archive).await;
        created.map_err(|error| CliError::Failed(format!("failed to create volume {name}: {error}")))?;
    }
    Ok(())
}

fn ask(volume: &NewVolume, output: &mut Output) -> Result<Fill, CliError> {
    let (dir, name) = (volume.dir.display(), &volume.name);
    let question = format!("{dir} has content. Copy it into the new volume {name}? [y/n] ");
    let reply = if stdin_is_terminal() {
        prompt::line(&question, output)?
    } else {
        String::new()
    };
    Fill::from_str(&reply, true).map_err(|_| {
        CliError::Failed(format!(
            "{dir} has content and becomes the new volume {name}; add `--fill-volumes yes` to copy the content, or \
             `--fill-volumes no` to start with an empty volume"
        ))
    })
}

/// Returns the ID of the node on which to create a volume, preferably the connected node. The managers move the volume
/// if its services cannot run there.
async fn first_node(client: &Client) -> Result<String, CliError> {
    let own = client.info().await?.swarm.node_id;
    let nodes = client.nodes(&Filters::default()).await?.into_iter();
    let usable = nodes.filter(|node| node.status.state == "ready" && node.spec.availability == "active");
    let found = usable.map(|node| node.id).min_by_key(|id| *id != own);
    found.ok_or_else(|| {
        CliError::Failed("cannot create a volume, because no node is ready and active".to_owned())
    })
}

/// Returns the user ID, group ID and mode that a task would see if `dir` were bind-mounted.
fn attributes(dir: &Path) -> (u32, u32, u32) {
    dir.metadata().map_or(DEFAULT_ATTRIBUTES, |dir| {
        (dir.uid(), dir.gid(), dir.mode() & 0o7777)
    })
}

/// Writes the initial content of `volume` as a tar archive.
fn pack(volume: &NewVolume, fill: Fill, to: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    archive.follow_symlinks(false);
    if fill == Fill::Yes {
        archive.append_dir_all(".", volume.dir.canonicalize()?)?;
    }
    let dirs: BTreeSet<_> = volume
        .subpaths
        .iter()
        .flat_map(|subpath| subpath.ancestors())
        .collect();
    for dir in dirs
        .into_iter()
        .chain(volume.subpaths.is_empty().then_some(Path::new("")))
    {
        let local = volume.dir.join(dir);
        if fill == Fill::Yes && local.exists() {
            continue;
        }
        let ((uid, gid, mode), mut header) = (attributes(&local), tar::Header::new_gnu());
        header.set_entry_type(tar::EntryType::Directory);
        header.set_uid(uid.into());
        header.set_gid(gid.into());
        header.set_mode(mode);
        header.set_size(0);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        archive.append_data(&mut header, Path::new(".").join(dir), io::empty())?;
    }
    archive.finish()
}
