//! Attaches TCX programs to interfaces in any network namespace.
//!
//! The kernel looks up the interface in the namespace of the calling thread, so attaching runs on a temporary thread
//! inside the target namespace. A pinned link stays attached after the process exits.

use std::io;
use std::path::{Path, PathBuf};

use aya::pin::PinError;
use aya::programs::links::{FdLink, LinkError, PinnedLink};
use aya::programs::tc::{SchedClassifier, SchedClassifierLink, TcAttach, TcAttachType};
use aya::programs::{LinkOrder, ProgramError};
use aya::sys::SyscallError;
use nix::errno::Errno;

use crate::netns::{Netns, NetnsError};

/// Error from attaching or detaching an eBPF program.
#[derive(Debug, thiserror::Error)]
pub enum TcxError {
    /// The network namespace could not be entered.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The kernel refused to attach the program to the interface.
    #[error("cannot attach a BPF program to {interface}: {}", root_cause(source))]
    Attach { interface: String, source: ProgramError },
    /// The BPF link has no file descriptor, so it cannot be pinned in bpffs.
    #[error(
        "cannot get a file descriptor for the BPF link of {interface}: {}",
        root_cause(source)
    )]
    Link { interface: String, source: LinkError },
    /// The link could not be pinned.
    #[error(
        "cannot pin a BPF link at {path}: {} (is a BPF file system mounted there?)",
        root_cause(source)
    )]
    Pin { path: PathBuf, source: PinError },
    /// The file that pins the BPF link in bpffs could not be removed.
    #[error("cannot remove the BPF link {path}: {source}")]
    Unpin { path: PathBuf, source: io::Error },
}

/// Returns the message of the innermost source of `error`. aya's own messages only name the failed system call.
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut reason = error;
    while let Some(inner) = reason.source() {
        reason = inner;
    }
    reason.to_string()
}

/// Returns the index of `interface` in the calling thread's network namespace.
pub(crate) fn index_of(interface: &str) -> Result<u32, ProgramError> {
    nix::net::if_::if_nametoindex(interface).map_err(|errno| std::io::Error::from(errno).into())
}

/// Attaches `program` to `interface` in `netns`, at the position `order` among the other programs. The program stays
/// attached until the returned link is dropped.
pub fn attach(
    program: &mut SchedClassifier,
    netns: &Netns,
    interface: &str,
    direction: TcAttachType,
    order: LinkOrder,
) -> Result<FdLink, TcxError> {
    let refused = |source| TcxError::Attach {
        interface: interface.to_owned(),
        source,
    };
    let position = TcAttach::Tcx {
        attach_type: direction,
        order,
    };
    let id = netns
        .run(|| program.attach(index_of(interface)?, position))?
        .map_err(refused)?;
    let link: SchedClassifierLink = program.take_link(id).map_err(refused)?;
    link.try_into().map_err(|source| TcxError::Link {
        interface: interface.to_owned(),
        source,
    })
}

/// Attaches `program` and pins its link at `pin`. If a link is already pinned there, switches it to `program`
/// atomically. A pinned link whose interface no longer exists is replaced.
pub fn attach_pinned(
    program: &mut SchedClassifier,
    netns: &Netns,
    interface: &str,
    direction: TcAttachType,
    order: LinkOrder,
    pin: &Path,
) -> Result<(), TcxError> {
    if update_pinned(program, interface, pin)? {
        return Ok(());
    }
    let link = attach(program, netns, interface, direction, order)?;
    link.pin(pin).map(drop).map_err(|source| TcxError::Pin {
        path: pin.to_owned(),
        source,
    })
}

/// Removes a pinned link, which detaches its program. Returns `false` if nothing was pinned.
pub fn unpin(pin: &Path) -> Result<bool, TcxError> {
    match std::fs::remove_file(pin) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(TcxError::Unpin {
            path: pin.to_owned(),
            source,
        }),
    }
}

/// Switches the link pinned at `pin` to `program`. Returns `false` if no link is pinned. Also returns `false`, and
/// removes the pin, if the link is not a TCX link or its interface no longer exists.
pub fn update_pinned(program: &mut SchedClassifier, interface: &str, pin: &Path) -> Result<bool, TcxError> {
    let Ok(pinned) = PinnedLink::from_pin(pin) else {
        return Ok(false);
    };
    let link: Result<SchedClassifierLink, LinkError> = FdLink::from(pinned).try_into();
    let Ok(link) = link else {
        return unpin(pin).map(|_| false);
    };
    match program.attach_to_link(link) {
        Ok(id) => {
            // Close this process's descriptor for the BPF link. The program stays attached, because the link is pinned
            // in bpffs.
            drop(program.take_link(id));
            Ok(true)
        }
        Err(error) if is_gone(&error) => unpin(pin).map(|_| false),
        Err(source) => Err(TcxError::Attach {
            interface: interface.to_owned(),
            source,
        }),
    }
}

/// Returns whether `error` means that the link's interface no longer exists.
fn is_gone(error: &ProgramError) -> bool {
    matches!(error, ProgramError::SyscallError(SyscallError { io_error, .. })
        if io_error.raw_os_error() == Some(Errno::ENOLINK as i32))
}
