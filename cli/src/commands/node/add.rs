//! The `meshctl node add` command, which makes a machine a node over SSH.
//!
//! The command examines the machine before it changes anything: it unpacks the [`package`] into a temporary directory,
//! and runs the preflight and the test of the [`ports`] from there. It then installs the package, and sends the init or
//! join request to the new daemon through the same SSH [`session`].

mod machine;
mod package;
mod ports;
mod ready;
mod session;

use std::path::PathBuf;

use clap::Args;
use mesh_api::engine::ErrorCode;
use mesh_api::engine::swarm::Swarm;
use mesh_api::preflight::{ManagerPorts, Member};

use self::machine::Machine;
use self::session::Session;
use crate::client::Client;
use crate::commands::swarm::init::{self, ClusterFlags};
use crate::commands::swarm::node_flags::NodeFlags;
use crate::commands::swarm::{join_token, unlock_key};
use crate::context::{Context, ContextStore};
use crate::endpoint::{DEFAULT_HOST, SshTarget};
use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl node add`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command copies the package to the machine, checks the machine, and tests the ports between it \
    and the manager. Only then does it install the package and join the cluster. It changes no firewall, and is \
    safe to repeat. The SSH user must be root or able to use sudo, whose password is read from the terminal or STDIN.\n\n\
    Examples:\n  meshctl node add --init ssh://admin@192.0.2.11\n  meshctl node add ssh://admin@192.0.2.12\n  \
    meshctl node add --role manager --package mesh_0.5.0-1_arm64.deb ssh://root@node3.example.com:2222"
)]
pub struct AddArgs {
    /// Create a new cluster on the machine, and make that cluster the current context
    #[arg(long, conflicts_with_all = ["role", "skip_port_test"])]
    pub init: bool,
    /// Role of the node [default: worker]
    #[arg(long, value_name = "ROLE", value_parser = ["worker", "manager"])]
    role: Option<String>,
    /// Debian package or tarball to install [default: this version's file for the machine's architecture, in the
    /// current directory or in target/dist; otherwise the mesh that is installed on the machine]
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Join without testing the ports between the machine and the manager
    #[arg(long)]
    skip_port_test: bool,
    #[command(flatten)]
    node: NodeFlags,
    /// Machine to add
    #[arg(value_name = "ssh://[USER@]HOST[:PORT]")]
    machine: String,
    #[command(flatten, next_help_heading = "Options for --init")]
    cluster: ClusterFlags,
}

/// Creates a cluster on the machine, or adds the machine to the cluster of `client`.
pub async fn run(args: &AddArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let target = SshTarget::parse(&args.machine)
        .filter(|target| target.socket.is_none())
        .ok_or_else(|| {
            CliError::Usage(format!(
                "invalid machine {:?}: expected ssh://[USER@]HOST[:PORT]",
                args.machine
            ))
        })?;
    if let Some(path) = &args.package {
        package::Package::open(path)?;
    }
    if args.init {
        args.cluster.check()?;
        return create(args, &target, output).await;
    }
    if args.cluster.is_set() {
        return Err(CliError::Usage(
            "the cluster's settings require --init; change an existing cluster with `meshctl swarm update`"
                .to_owned(),
        ));
    }
    let host = client.http().host();
    match (client.swarm().await, SshTarget::parse(host)) {
        (Ok(swarm), _) => join(args, &target, client, &swarm, output).await,
        // The manager's sudo may need a password, which only a session can supply.
        (Err(CliError::Unreachable { .. }), Some(manager)) => {
            let session = Session::open(&manager, output).await?;
            let client = session.client(manager.socket.as_deref().unwrap_or(DEFAULT_HOST));
            join(args, &target, &client, &client.swarm().await?, output).await
        }
        (Err(error), _)
            if error.code() == Some(ErrorCode::NoCluster)
                || (matches!(error, CliError::Unreachable { .. }) && host == DEFAULT_HOST) =>
        {
            Err(CliError::Failed(format!(
                "{error}\nTo create a cluster on {}, add --init. To add it to an existing cluster, select a manager \
                 with --host or `meshctl context use`.",
                target.name
            )))
        }
        (Err(error), _) => Err(error),
    }
}

async fn join(
    args: &AddArgs,
    target: &SshTarget,
    cluster: &Client,
    swarm: &Swarm,
    output: &mut Output,
) -> Result<(), CliError> {
    let is_manager = args.role.as_deref() == Some("manager");
    let token = join_token::token(cluster, is_manager).await?;
    let own = cluster.node(&cluster.info().await?.swarm.node_id).await?;
    let remote = own.manager_status.unwrap_or_default().addr;
    let manager = if args.skip_port_test {
        None
    } else {
        Some(manager_ports(cluster).await?)
    };
    let mut flags = args.node.daemon_flags();
    flags.extend([
        format!("--join={remote}"),
        format!("--data-path-port={}", swarm.data_path_port),
    ]);
    let machine = Machine::examine(target, args.package.as_deref(), &flags, output).await?;
    if let Some(member) = &machine.report.member {
        if member.cluster_id != swarm.id {
            return Err(foreign_node(target, member));
        }
        return confirm_member(args, target, member, cluster, output).await;
    }
    machine.check(output).await?;
    if let Some(manager) = manager {
        ports::test(&machine, cluster, &manager, is_manager, &args.node, output).await?;
    }
    let daemon = machine.install(output).await?;
    output.note(&format!("Joining the cluster through {remote}"));
    match daemon.join(&args.node.join_request(remote, token)).await {
        Ok(joined) => joined
            .warnings
            .iter()
            .for_each(|warning| output.note(&format!("WARNING: {warning}"))),
        // The daemon keeps trying.
        Err(error) if error.code() == Some(ErrorCode::JoinTimeout) => {}
        Err(error) => return Err(error),
    }
    let node = ready::wait(cluster, &ready::node_id(&daemon).await?).await?;
    ready::warn_about_paths(&daemon, output).await;
    Ok(output.line(&ready::describe(&node))?)
}

async fn manager_ports(cluster: &Client) -> Result<ManagerPorts, CliError> {
    match cluster.http().get(ports::PATH).await {
        Err(error) if error.is_not_found() => Err(CliError::Failed(
            "the manager's meshd is too old to test the ports; upgrade it, or pass --skip-port-test"
                .to_owned(),
        )),
        other => other,
    }
}

async fn create(args: &AddArgs, target: &SshTarget, output: &mut Output) -> Result<(), CliError> {
    let mut flags = args.node.daemon_flags();
    let port = args.cluster.data_path_port;
    flags.extend((port != 0).then(|| format!("--data-path-port={port}")));
    let machine = Machine::examine(target, args.package.as_deref(), &flags, output).await?;
    let store = ContextStore::of_user();
    let mut host = args.machine.trim_end_matches('/').to_owned();
    if DEFAULT_HOST.strip_prefix("unix://") != Some(machine.report.socket.as_str()) {
        host.push_str(&machine.report.socket);
    }
    let known = store.list()?.into_iter().find(|context| context.host() == host);
    if let Some(member) = &machine.report.member {
        // An earlier run has left a context, unless it was interrupted while the cluster had only this node.
        let daemon = machine.daemon();
        let state = daemon.info().await?.swarm;
        if !state.control_available || (known.is_none() && state.nodes > 1) {
            return Err(foreign_node(target, member));
        }
        confirm_member(args, target, member, &daemon, output).await?;
    } else {
        machine.check(output).await?;
        let daemon = machine.install(output).await?;
        output.note("Creating the cluster");
        let request = init::request(&args.node, &args.cluster);
        let id = daemon.init(&request).await?;
        if request.auto_lock_managers {
            unlock_key::show(&daemon, output).await?;
        }
        init::describe_choices(&args.cluster, &daemon, output).await?;
        output.line(&ready::describe(&ready::wait(&daemon, &id).await?))?;
    }
    let name = match known {
        Some(context) => context.name().to_owned(),
        None => save_context(&store, &host, target)?,
    };
    store.select(&name)?;
    output.line(&format!(
        "The current context is now {name}, which connects to this cluster."
    ))?;
    if store.current()? != name || std::env::var_os("MESH_HOST").is_some() {
        output.note("WARNING: MESH_HOST or MESH_CONTEXT overrides the current context");
    }
    if machine.session.needs_password() {
        output.note(
            "WARNING: sudo needs a password on this machine, and only `meshctl node add` prompts for it. Run other \
             commands on the machine, or create a user with `meshctl user add`.",
        );
    }
    Ok(())
}

/// Stores a context for `host` under an unused name, and returns the name.
fn save_context(store: &ContextStore, host: &str, target: &SshTarget) -> Result<String, CliError> {
    let base = format!("mesh-{}", target.name.replace(':', "-"));
    let mut name = base.clone();
    let mut number = 1;
    while store.get(&name).is_ok() {
        number += 1;
        name = format!("{base}-{number}");
    }
    store.create(&Context::new(&name, "Created by meshctl node add", host), None)?;
    Ok(name)
}

/// Verifies that a machine that is already in the cluster is ready and has the requested role.
async fn confirm_member(
    args: &AddArgs,
    target: &SshTarget,
    member: &Member,
    cluster: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let name = &target.name;
    let node = match ready::wait(cluster, &member.node_id).await {
        Err(error) if error.is_not_found() => Err(CliError::Failed(format!(
            "{name} has been removed from this cluster; run `meshctl swarm leave --force` on it, and try again"
        ))),
        other => other,
    }?;
    if args.role.as_ref().is_some_and(|role| *role != node.spec.role) {
        return Err(CliError::Failed(format!(
            "{name} is already a {} in this cluster; use `meshctl node promote` or `meshctl node demote`",
            node.spec.role
        )));
    }
    output.note(&format!(
        "{name} is already in the cluster. Nothing was installed or changed."
    ));
    if args.node.is_set() || args.cluster.is_set() {
        output.note(
            "WARNING: the options apply only to a new node; use `meshctl node update` or `meshctl swarm update`",
        );
    }
    Ok(output.line(&ready::describe(&node))?)
}

fn foreign_node(target: &SshTarget, member: &Member) -> CliError {
    CliError::Failed(format!(
        "{} is a node of another cluster ({}), and was not changed; to move it, first run `meshctl swarm leave` on it",
        target.name, member.cluster_id
    ))
}
