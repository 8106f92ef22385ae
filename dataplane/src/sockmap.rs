//! Sets up sockmap redirect for local tasks that request it ([`mesh_abi::sockets`]). Sockmap redirect passes TCP data
//! directly between two sockets on the same node.
//!
//! The BPF programs are loaded only once a task requests the feature. If setup fails, connections use normal TCP and
//! the reason appears in the feature's status.

mod kernel_types;
mod self_test;

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::PathBuf;

use aya::maps::MapData;
use aya::programs::links::{FdLink, LinkError};
use aya::programs::{
    CgroupAttachMode, CgroupSkb, CgroupSkbAttachType, ProgramError, ProgramFd, ProgramType, SkMsg, SkSkb,
    SockOps,
};
use aya::sys::{BpfHelper, is_helper_supported};
use mesh_abi::sockets::{SOCKET_LAYOUT, SocketOwner};
use mesh_abi::{map, program};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use tokio::sync::watch;

use crate::bpf::maps::Hash;
use crate::bpf::object::{OBJECT, load_with_retry};
use crate::bpf::pins::{BpfMapError, Pins};
use crate::bpf::sys::{self, SocketHook};
use crate::bpf::tcx::{root_cause, unpin};
use crate::desired::{DesiredState, Vni};
use crate::netns::Netns;

/// Reason why sockmap redirect is disabled.
#[derive(Debug, thiserror::Error)]
enum JoinError {
    #[error("meshd is configured with --socket-lb off")]
    Forbidden,
    #[error("sockmap redirect requires Linux 6.15 or newer")]
    KernelTooOld,
    #[error("cannot read the layout of the kernel's TCP socket structures from {}", kernel_types::PATH)]
    UnknownLayout,
    #[error("cgroup v2 is not mounted")]
    NoCgroup,
    #[error("the kernel rejected the BPF programs: {0}")]
    Refused(String),
    #[error("the self-test failed: {0}")]
    SelfTest(io::Error),
    #[error(transparent)]
    Map(#[from] BpfMapError),
}

/// Namespace path, address and VNI of each endpoint that requests sockmap redirect.
type Members = BTreeSet<(PathBuf, Ipv4Addr, Vni)>;

/// State of sockmap redirect on this node.
#[derive(Debug, Clone)]
pub struct SockmapRedirect {
    pins: Pins,
    is_allowed: bool,
    is_attached: bool,
    /// Local endpoints that request sockmap redirect. `None` until `follow` has received the first desired state.
    members: Option<Members>,
    /// Current status: `on` or `off (<reason>)`. `None` while no task requests sockmap redirect.
    pub status: watch::Sender<Option<String>>,
}

impl SockmapRedirect {
    /// Creates the controller for sockmap redirect. Any redirect that a previous meshd process set up is left unchanged
    /// until [`Self::follow`] is called.
    pub fn new(pins: &Pins, is_allowed: bool) -> Self {
        Self {
            pins: pins.clone(),
            is_allowed,
            is_attached: false,
            members: None,
            status: watch::Sender::default(),
        }
    }

    /// Enables sockmap redirect for new connections between the local endpoints in `state` that request it. All other
    /// connections use normal TCP.
    pub async fn follow(&mut self, state: &DesiredState) {
        let members = members(state);
        if self.members.as_ref() == Some(&members) {
            return;
        }
        let next = self.clone();
        if let Ok(next) = tokio::task::spawn_blocking(|| next.with(members)).await {
            *self = next;
        }
    }

    fn with(mut self, members: Members) -> Self {
        let joined = (!members.is_empty()).then(|| self.join(&members));
        self.is_attached = matches!(joined, Some(Ok(())));
        if !self.is_attached
            && let Err(error) = self.detach()
        {
            tracing::warn!(%error, "cannot disable sockmap redirect; it may still be active");
        }
        let describe = |joined: Result<(), JoinError>| {
            joined.map_or_else(|why| format!("off ({why})"), |()| "on".to_owned())
        };
        self.status.send_replace(joined.map(describe));
        Self { members: Some(members), ..self }
    }

    fn join(&self, members: &Members) -> Result<(), JoinError> {
        if !self.is_allowed {
            return Err(JoinError::Forbidden);
        }
        if !self.is_attached {
            attach(&self.pins)?;
            self_test::run(&self.pins).map_err(JoinError::SelfTest)?;
        }
        // Look up the network namespace cookie of each endpoint. Skip endpoints whose namespace no longer exists.
        let owners = members
            .iter()
            .filter_map(|(path, address, vni)| Some((owner(&Netns::open(path).ok()?, *address).ok()?, *vni)));
        Ok(self.set_owners(&owners.collect())?)
    }

    fn detach(&self) -> Result<(), JoinError> {
        self.set_owners(&HashMap::new())?;
        let links =
            [program::SOCKET_ESTABLISHED, program::SOCKET_ADMIT].map(|name| self.pins.cgroup_link(name));
        links.iter().try_for_each(|link| unpin(link).map(drop).map_err(refused))
    }

    fn set_owners(&self, wanted: &HashMap<SocketOwner, Vni>) -> Result<(), BpfMapError> {
        let mut owners = Hash::open(&self.pins, map::SOCKET_OWNERS)?;
        let known: HashMap<SocketOwner, Vni> = owners.read_all()?;
        for gone in known.keys().filter(|owner| !wanted.contains_key(owner)) {
            owners.remove(gone)?;
        }
        wanted.iter().try_for_each(|(owner, vni)| owners.insert(*owner, *vni))
    }
}

fn members(state: &DesiredState) -> Members {
    let members = state.local_endpoints().filter(|(.., local)| local.joins_sockets);
    members.map(|(vni, address, local)| (local.netns.clone(), address, vni)).collect()
}

fn owner(netns: &Netns, address: Ipv4Addr) -> io::Result<SocketOwner> {
    let netns = netns.run(sys::netns_cookie).map_err(io::Error::other)??;
    Ok(SocketOwner { netns, address: address.into(), reserved: 0 })
}

/// Loads the sockmap programs, configured with the running kernel's struct offsets, and attaches them. They replace any
/// sockmap programs that a previous meshd process attached.
fn attach(pins: &Pins) -> Result<(), JoinError> {
    // Detect Linux 6.15 or newer by checking whether `cgroup_skb` programs may call `bpf_get_netns_cookie`. The
    // self-test checks the other kernel requirements.
    if !is_helper_supported(ProgramType::CgroupSkb, BpfHelper::BPF_FUNC_get_netns_cookie).map_err(refused)? {
        return Err(JoinError::KernelTooOld);
    }
    let layout = kernel_types::socket_layout().ok_or(JoinError::UnknownLayout)?;
    let mut object =
        pins.loader().override_global(SOCKET_LAYOUT, &layout, true).load(OBJECT).map_err(refused)?;
    let sockets =
        MapData::from_pin(pins.map(map::SOCKETS)).map_err(BpfMapError::new("open", map::SOCKETS))?;
    let attach = |program: Result<&ProgramFd, ProgramError>, hook| {
        sys::attach_to_sockets(program.map_err(refused)?.as_fd(), sockets.fd().as_fd(), hook).map_err(refused)
    };
    let receive: &mut SkSkb = named(&mut object, program::SOCKET_RECEIVE)?;
    load_with_retry(|| receive.load()).map_err(refused)?;
    attach(receive.fd(), SocketHook::Receive)?;
    let send: &mut SkMsg = named(&mut object, program::SOCKET_SEND)?;
    load_with_retry(|| send.load()).map_err(refused)?;
    attach(send.fd(), SocketHook::Send)?;
    attach_to_cgroup(&mut object, pins)
}

fn attach_to_cgroup(object: &mut aya::Ebpf, pins: &Pins) -> Result<(), JoinError> {
    let (cgroup, mode) = (root_cgroup().ok_or(JoinError::NoCgroup)?, CgroupAttachMode::Single);
    let keep = |link: Result<FdLink, LinkError>, name| {
        unpin(&pins.cgroup_link(name)).map_err(refused)?;
        link.map_err(refused)?.pin(pins.cgroup_link(name)).map(drop).map_err(refused)
    };
    let admit: &mut CgroupSkb = named(object, program::SOCKET_ADMIT)?;
    load_with_retry(|| admit.load()).map_err(refused)?;
    let id = admit.attach(&cgroup, CgroupSkbAttachType::Ingress, mode).map_err(refused)?;
    keep(admit.take_link(id).map_err(refused)?.try_into(), program::SOCKET_ADMIT)?;
    let established: &mut SockOps = named(object, program::SOCKET_ESTABLISHED)?;
    load_with_retry(|| established.load()).map_err(refused)?;
    let id = established.attach(&cgroup, mode).map_err(refused)?;
    keep(established.take_link(id).map_err(refused)?.try_into(), program::SOCKET_ESTABLISHED)
}

fn named<'a, T: TryFrom<&'a mut aya::programs::Program, Error = ProgramError>>(
    object: &'a mut aya::Ebpf,
    name: &str,
) -> Result<T, JoinError> {
    object.program_mut(name).ok_or(ProgramError::NotLoaded).and_then(T::try_from).map_err(refused)
}

fn refused(error: impl std::error::Error + 'static) -> JoinError {
    tracing::debug!(%error, "sockmap redirect setup failed");
    JoinError::Refused(root_cause(&error))
}

fn root_cgroup() -> Option<File> {
    let is_v2 = |path: &&str| statfs(*path).is_ok_and(|found| found.filesystem_type() == CGROUP2_SUPER_MAGIC);
    File::open(["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter().find(is_v2)?).ok()
}
