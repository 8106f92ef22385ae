//! The commands `meshd preflight` and `meshd port-test`. Neither needs an installation or a running daemon.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::time::Duration;

use mesh_api::preflight::{Member, NodeAddresses, PortTest, PreflightReport};
use mesh_api_server::port_test::Exchange;
use mesh_model::spec::ClusterSpec;
use tokio::runtime::Builder;

use super::{Finding, Needs, Problem, findings, gather};
use crate::addresses::{self, Addresses, DEFAULT_LISTEN, LocalAddress, RequestedAddresses, local_addresses};
use crate::args::PreflightArgs;
use crate::config::{Config, listen_addr};
use crate::error::DaemonError;
use crate::manager_lifecycle;
use crate::runtime_choice::NodeRuntime;
use crate::state::StateDir;

/// Maximum duration of `meshd port-test`, in case its caller never closes standard input.
const PORT_TEST_MAX: Duration = Duration::from_mins(5);

/// An error from `meshd preflight` or `meshd port-test`.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("the preflight must run as root, because it loads eBPF programs")]
    NotRoot,
    #[error("this machine cannot be a node")]
    Failed,
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Checks this machine and prints the findings. Fails if it cannot be a node, unless the output is JSON.
pub fn preflight(config: &Config, args: &PreflightArgs) -> Result<(), CommandError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CommandError::NotRoot);
    }
    let report = Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(examine(config, args))?;
    let mut out = io::stdout();
    if args.json {
        return Ok(writeln!(out, "{}", serde_json::to_string(&report)?)?);
    }
    for finding in &report.findings {
        writeln!(out, "{finding}")?;
    }
    if report.findings.iter().any(|finding| finding.is_failure) {
        return Err(CommandError::Failed);
    }
    let checks = "BTF, the eBPF programs, cgroups, the container runtime, SELinux and the cluster's ports";
    Ok(writeln!(out, "Checked {checks}.\nThis machine can be a node.")?)
}

async fn examine(config: &Config, args: &PreflightArgs) -> Result<PreflightReport, DaemonError> {
    let membership = StateDir::new(config.data_dir.clone()).load()?;
    let remotes: Vec<_> = args
        .join
        .iter()
        .map(|text| addresses::remote(text))
        .collect::<Result<_, _>>()?;
    let machine = local_addresses().await?;
    let listen = config
        .listen_addr
        .as_deref()
        .and_then(|text| listen_addr(text).ok());
    let needs = Needs {
        runtime: membership
            .as_ref()
            .map_or_else(|| NodeRuntime::select(None, config), |it| it.runtime),
        listen: listen.unwrap_or(DEFAULT_LISTEN),
        is_manager: true,
        data_path_port: Some(
            config
                .data_path_port
                .unwrap_or(ClusterSpec::default().data_path_port),
        ),
    };
    let mut found = findings(gather(config, &needs).0, &needs);
    let mut addresses = None;
    if membership.is_none() {
        match select_addresses(config, &remotes, &machine).await {
            Ok(selected) => addresses = Some(selected),
            Err(error) => {
                found.push(Finding {
                    problem: Problem::Address(error.to_string()),
                    is_failure: true,
                });
            }
        }
    }
    Ok(PreflightReport {
        findings: found.iter().map(Into::into).collect(),
        member: membership.map(|it| Member {
            node_id: it.node.to_string(),
            cluster_id: it.cluster.to_string(),
        }),
        addresses,
        local_addresses: machine.iter().map(|local| local.address).collect(),
        socket: config.socket.display().to_string(),
    })
}

async fn select_addresses(
    config: &Config,
    remotes: &[String],
    machine: &[LocalAddress],
) -> Result<NodeAddresses, DaemonError> {
    let selected = Addresses::select(config, RequestedAddresses::default(), remotes, machine).await?;
    let management = SocketAddr::new(selected.advertise, selected.advertise_port);
    Ok(NodeAddresses {
        management,
        data_path: selected.data_path,
    })
}

/// Runs this machine's side of the port test that `test` describes in JSON. Prints `ready` when the sockets are open,
/// and the result as JSON when standard input is closed.
pub fn port_test(config: &Config, test: &str) -> Result<(), CommandError> {
    let test: PortTest = serde_json::from_str(test)?;
    let listen = config
        .listen_addr
        .as_deref()
        .and_then(|text| listen_addr(text).ok());
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let _listener = manager_lifecycle::listen(listen.unwrap_or(DEFAULT_LISTEN)).await?;
            let exchange = Exchange::open(test, None)?;
            writeln!(io::stdout(), "ready")?;
            let input = std::thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
            let start = std::time::Instant::now();
            let result = exchange
                .run(|_, _| input.is_finished() || start.elapsed() > PORT_TEST_MAX)
                .await;
            Ok(writeln!(io::stdout(), "{}", serde_json::to_string(&result)?)?)
        })
}
