//! Decides whether this machine can be a node.
//!
//! [`gather`] collects [`Facts`] by trying each feature, and [`findings`] judges them. No decision depends on a version
//! number, because distributions backport features. Init, join and restore call [`check`] before they change anything.
//! A member that restarts is not checked. [`command`] implements `meshd preflight`.

pub mod command;
mod gather;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::PathBuf;

use mesh_api::preflight::PreflightFinding;
use mesh_dataplane::VerifiedPrograms;
use mesh_runtime::sockets::PortHolder;

use self::gather::gather;
use crate::config::Config;
use crate::error::DaemonError;
use crate::runtime_choice::NodeRuntime;

/// The settings with which the machine would become a node.
#[derive(Debug, Clone, Copy)]
pub struct Needs {
    pub runtime: NodeRuntime,
    /// The address for cluster management.
    pub listen: SocketAddr,
    /// Whether the node is certain to be a manager. A join token does not reveal its role.
    pub is_manager: bool,
    /// The cluster's VXLAN port. A joining node learns the port only after it has been admitted.
    pub data_path_port: Option<u16>,
}

/// The observed properties of a machine. The default describes a machine that lacks nothing.
#[derive(Debug, Default)]
struct Facts {
    kernel: Kernel,
    is_realtime: bool,
    cgroups: Cgroups,
    /// The OCI runtime or the Docker Engine's socket, if the selected runtime needs it and it is unavailable.
    missing_runtime: Option<PathBuf>,
    selinux_enforces: bool,
    lacks_tun: bool,
    /// The cluster's ports that other programs use.
    taken_ports: Vec<(Port, PortHolder)>,
}

/// The kernel's support for the eBPF programs.
#[derive(Debug, Default)]
enum Kernel {
    #[default]
    Accepts,
    /// A feature is missing, so the programs were not loaded.
    Lacks {
        tcx: bool,
        btf: bool,
    },
    Rejects(String),
    RejectsXdp(String),
}

#[derive(Debug)]
enum Cgroups {
    NoV2,
    /// cgroup v2 is mounted. The list has the controllers that no hierarchy offers.
    Without(Vec<&'static str>),
}

impl Default for Cgroups {
    fn default() -> Self {
        Self::Without(Vec::new())
    }
}

/// A port that nodes use among themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Port {
    #[error("{0}")]
    Management(SocketAddr),
    #[error("port {0}/udp")]
    Vxlan(u16),
    #[error("port {0}/udp")]
    Tunnel(u16),
}

/// A requirement that the machine does not meet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("the kernel cannot attach eBPF programs with TCX")]
    NoTcx,
    #[error("the kernel has no BTF type information (/sys/kernel/btf/vmlinux), which the eBPF programs need")]
    NoBtf,
    #[error("the kernel is built with PREEMPT_RT, under which the eBPF programs can corrupt packets")]
    Realtime,
    #[error("{error}")]
    ProgramRejected { error: String, selinux_enforces: bool },
    #[error("XDP is unavailable: {0}")]
    XdpRejected(String),
    #[error("the cgroup v2 hierarchy is not mounted")]
    NoCgroupV2,
    #[error("the kernel offers no cgroup controller for {}, so tasks cannot have such limits", .0.join(", "))]
    NoControllers(Vec<&'static str>),
    #[error("the OCI runtime {} is not installed", .0.display())]
    NoOciRuntime(PathBuf),
    #[error("cannot connect to a Docker Engine at {}", .0.display())]
    NoEngine(PathBuf),
    #[error(
        "SELinux is enforcing, but mesh has no SELinux policy and does not label its files or native tasks"
    )]
    Selinux,
    #[error("/dev/net/tun is missing, so the node cannot encrypt traffic")]
    NoTun,
    #[error("{port} is in use by {holder}")]
    PortTaken { port: Port, holder: PortHolder },
    /// The node cannot select its addresses. Only `meshd preflight` reports this problem as a finding.
    #[error("{0}")]
    Address(String),
}

impl Problem {
    fn remedy(&self) -> &'static str {
        match self {
            Self::NoTcx => {
                "boot a kernel with TCX, which Linux 6.6 introduced; Debian 12 has one in its backports"
            }
            Self::NoBtf => {
                "boot a kernel that is built with CONFIG_DEBUG_INFO_BTF=y, such as Debian's or Ubuntu's; the kernel \
                 of Raspberry Pi OS is not"
            }
            Self::Realtime => "boot a kernel without PREEMPT_RT",
            Self::ProgramRejected {
                selinux_enforces: true,
                ..
            } => {
                "look for a denial by SELinux with `ausearch -m avc -c meshd`, and allow it; if there is none, report \
                 this message with the output of `uname -a`"
            }
            Self::ProgramRejected { .. } => {
                "run meshd as root, outside an unprivileged container and with enough free memory; if it already is, \
                 boot a newer kernel, and report this message with the output of `uname -a`"
            }
            Self::XdpRejected(_) => {
                "set meshd's --xdp to off; the node then forwards all packets without XDP"
            }
            Self::NoCgroupV2 => {
                "boot with systemd.unified_cgroup_hierarchy=1, or run `mount -t cgroup2 none /sys/fs/cgroup`"
            }
            Self::NoControllers(_) => {
                "remove cgroup_disable from the kernel's command line, or add cgroup_enable=memory on a Raspberry Pi"
            }
            Self::NoOciRuntime(_) => {
                "install runc (`apt install runc`) or Docker, or name another runtime with meshd's --oci-runtime"
            }
            Self::NoEngine(_) => "start it, or use --runtime native",
            Self::Selinux => {
                "if a task cannot start or read its files, look for a denial with `ausearch -m avc`, and allow it or \
                 run `setenforce 0`"
            }
            Self::NoTun => "run `modprobe tun`, or pass the device to the container in which meshd runs",
            Self::PortTaken {
                holder: PortHolder::Process { name, .. },
                ..
            } if name == "dockerd" => "leave Docker's swarm with `docker swarm leave`",
            Self::PortTaken {
                port: Port::Management(_),
                ..
            } => "stop that process, or choose another port with --listen-addr",
            Self::PortTaken {
                port: Port::Vxlan(_), ..
            } => {
                "stop that process or remove that interface, unless the cluster is created with another \
                 --data-path-port"
            }
            Self::PortTaken {
                port: Port::Tunnel(_),
                ..
            } => "stop that process, or move it to another port",
            Self::Address(_) => "specify one of the machine's addresses with --advertise-addr",
        }
    }

    /// Returns whether the problem prevents a node with these `needs` from working.
    fn is_failure(&self, needs: &Needs) -> bool {
        match self {
            Self::XdpRejected(_) | Self::NoControllers(_) | Self::Selinux | Self::NoTun => false,
            Self::PortTaken {
                port: Port::Management(_),
                ..
            } => needs.is_manager,
            Self::PortTaken {
                port: Port::Vxlan(_), ..
            } => needs.data_path_port.is_some(),
            Self::PortTaken {
                port: Port::Tunnel(_),
                ..
            }
            | Self::NoTcx
            | Self::NoBtf
            | Self::Realtime
            | Self::ProgramRejected { .. }
            | Self::NoCgroupV2
            | Self::NoOciRuntime(_)
            | Self::NoEngine(_)
            | Self::Address(_) => true,
        }
    }
}

/// A problem and its weight for one node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}: {}", problem.remedy())]
pub struct Finding {
    pub problem: Problem,
    /// Whether the machine cannot be a node. Otherwise the finding is a warning.
    pub is_failure: bool,
}

impl From<&Finding> for PreflightFinding {
    fn from(Finding { problem, is_failure }: &Finding) -> Self {
        let missing_program = match problem {
            Problem::NoOciRuntime(name) => Some(name.display().to_string()),
            _ => None,
        };
        let remedy = problem.remedy().to_owned();
        Self {
            is_failure: *is_failure,
            problem: problem.to_string(),
            remedy,
            missing_program,
        }
    }
}

/// Returns every requirement that a machine with these `facts` does not meet.
fn findings(facts: Facts, needs: &Needs) -> Vec<Finding> {
    let Facts { selinux_enforces, .. } = facts;
    let mut problems = Vec::new();
    match facts.kernel {
        Kernel::Accepts => {}
        Kernel::Lacks { tcx, btf } => {
            problems.extend(tcx.then_some(Problem::NoTcx));
            problems.extend(btf.then_some(Problem::NoBtf));
        }
        Kernel::Rejects(error) => problems.push(Problem::ProgramRejected {
            error,
            selinux_enforces,
        }),
        Kernel::RejectsXdp(error) => problems.push(Problem::XdpRejected(error)),
    }
    problems.extend(facts.is_realtime.then_some(Problem::Realtime));
    match facts.cgroups {
        // A Docker Engine also works with only cgroup v1.
        Cgroups::NoV2 if needs.runtime == NodeRuntime::Native => problems.push(Problem::NoCgroupV2),
        Cgroups::Without(names) if !names.is_empty() => problems.push(Problem::NoControllers(names)),
        Cgroups::NoV2 | Cgroups::Without(_) => {}
    }
    problems.extend(facts.missing_runtime.map(match needs.runtime {
        NodeRuntime::Native => Problem::NoOciRuntime,
        NodeRuntime::Docker => Problem::NoEngine,
    }));
    problems.extend(selinux_enforces.then_some(Problem::Selinux));
    problems.extend(facts.lacks_tun.then_some(Problem::NoTun));
    problems.extend(
        facts
            .taken_ports
            .into_iter()
            .map(|(port, holder)| Problem::PortTaken { port, holder }),
    );
    problems
        .into_iter()
        .map(|problem| Finding {
            is_failure: problem.is_failure(needs),
            problem,
        })
        .collect()
}

/// The outcome of a preflight without failures.
pub struct Passed {
    /// The loaded programs, for the node's dataplane.
    pub programs: Option<VerifiedPrograms>,
    pub warnings: Vec<String>,
}

/// Checks this machine without changing it, and logs the warnings. Fails with [`DaemonError::Preflight`] if the machine
/// cannot be a node.
pub async fn check(config: &Config, needs: Needs) -> Result<Passed, DaemonError> {
    let config = config.clone();
    let gathered = tokio::task::spawn_blocking(move || gather(&config, &needs)).await;
    let (facts, programs) = gathered.map_err(|error| DaemonError::part("preflight", &error))?;
    let (failures, warnings): (Vec<_>, Vec<_>) = findings(facts, &needs)
        .into_iter()
        .partition(|finding| finding.is_failure);
    if !failures.is_empty() {
        return Err(DaemonError::Preflight {
            failures: failures.iter().map(Into::into).collect(),
        });
    }
    for warning in &warnings {
        tracing::warn!("preflight: {warning}");
    }
    Ok(Passed {
        programs,
        warnings: warnings.iter().map(Finding::to_string).collect(),
    })
}
