//! Turns a freshly forked process into a container's: its namespaces, root file system, user, capabilities
//! and program.
//!
//! Everything here runs in the child of the shim, single-threaded, and ends in exec or in a [`SetupError`]
//! that the shim passes on. Order matters: mounts need capabilities that are dropped afterwards, and the
//! seccomp filter, which forbids most of what is done here, comes last.

pub mod api_socket;
mod capabilities;
mod cgroup_view;
pub mod command;
mod copy_tree;
pub mod inside;
mod limits;
pub mod memory_files;
mod mounts;
mod place;
mod rootfs;
mod seccomp;
pub mod streams;
mod sysctls;
pub mod terminal;
mod user;

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;

use mesh_core::spec::ContainerOptions;
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::{set_dumpable, set_no_new_privs, set_pdeathsig};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd;

pub use self::user::resolve as resolve_user;
use super::task_dir::{TaskDir, TaskRecord};
use crate::error::Origin;
use crate::syscalls;
use crate::task::TaskFile;

/// Why a process did not become a container's. The text follows Docker's words where it has some.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A step failed that is the same for every task.
    #[error("cannot {doing}: {source}")]
    Step {
        /// The step, as a verb.
        doing: String,
        /// Why it failed.
        source: io::Error,
    },
    /// A step failed that depends on the task's spec or image.
    #[error("cannot {doing}: {source}")]
    TaskStep {
        /// The step, as a verb.
        doing: String,
        /// Why it failed.
        source: io::Error,
    },
    /// The image or the launch names no program.
    #[error("no command specified")]
    NoCommand,
    /// The program is not in the root file system.
    #[error("exec: {program:?}: {}", if program.contains('/') { "no such file or directory" } else { "executable file not found in $PATH" })]
    NotFound {
        /// As given.
        program: String,
    },
    /// The program is there and cannot be run.
    #[error("exec: {program:?}: {source}")]
    NotRunnable {
        /// As given.
        program: String,
        /// Why.
        source: io::Error,
    },
    /// The image has no such user or group.
    #[error("unable to find {kind} {name}: no matching entries in {file} file")]
    NoUser {
        /// `user` or `group`.
        kind: &'static str,
        /// As given.
        name: String,
        /// Where it was looked for.
        file: &'static str,
    },
    /// The kernel has no such capability.
    #[error("invalid capability: {name:?}")]
    NoCapability {
        /// As given.
        name: String,
    },
    /// A string holds a byte 0.
    #[error("{field} contains a byte 0")]
    Nul {
        /// Which string.
        field: &'static str,
    },
    /// The image cannot be a root file system.
    #[error("the image's {path} is no directory")]
    NoDirectory {
        /// Path inside the image.
        path: String,
    },
}

impl SetupError {
    /// Exit status of a shell for it: 127 for what is not found, 126 for what cannot be run.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::NotFound { .. }) { 127 } else { 126 }
    }

    /// Whose trouble it is.
    pub fn origin(&self) -> Origin {
        match self {
            Self::Step { .. } => Origin::Node,
            // EAGAIN: execve(2) knows no other reason than the task's own limit of processes.
            Self::NotRunnable { source, .. } if source.kind() == io::ErrorKind::WouldBlock => Origin::Task,
            Self::TaskStep { source, .. } | Self::NotRunnable { source, .. } => Origin::of_io(source),
            Self::NoCommand
            | Self::NotFound { .. }
            | Self::NoUser { .. }
            | Self::NoCapability { .. }
            | Self::Nul { .. }
            | Self::NoDirectory { .. } => Origin::Task,
        }
    }
}

/// Names the step that an error comes from, one that is the same for every task.
pub(crate) fn step<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> SetupError {
    |error| SetupError::Step { doing: doing.into(), source: error.into() }
}

/// Names the step that an error comes from, one that depends on the task's spec or image.
fn task_step<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> SetupError {
    |error| SetupError::TaskStep { doing: doing.into(), source: error.into() }
}

/// Makes the calling process the task's first one, pid 1 of the pid namespace that it is in already.
pub fn exec_init(record: &TaskRecord, dir: &TaskDir, files: &[TaskFile]) -> Result<Infallible, SetupError> {
    let init = record.launch.options.init.then(open_init).transpose().map_err(step("open the init"))?;
    let netns = &record.prepared.netns;
    let netns = File::open(netns).map_err(step(format!("open {}", netns.display())))?;
    setns(&netns, CloneFlags::CLONE_NEWNET).map_err(step("enter the network namespace"))?;
    let own = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWCGROUP;
    unshare(own).map_err(step("create namespaces"))?;
    unistd::sethostname(record.hostname()).map_err(step("set the host name"))?;
    rootfs::enter(record, dir, files)?;
    let line = record.image.config.command_line(&record.launch.command, &record.launch.args);
    exec(record, &line, ProcessRole::First { init })
}

/// Opens this very program, which runs [guarded](super::program), to be run as a task's init.
fn open_init() -> io::Result<OwnedFd> {
    let path = OFlag::O_PATH.bits();
    Ok(OpenOptions::new().read(true).custom_flags(path).open("/proc/self/exe")?.into())
}

/// Makes the children that the calling process forks from now on join the pid namespace of the task behind
/// `pidfd`.
pub fn enter_pid_namespace(pidfd: &OwnedFd) -> Result<(), SetupError> {
    // ESRCH: the task has just ended.
    setns(pidfd, CloneFlags::CLONE_NEWPID).map_err(task_step("enter the task's pid namespace"))
}

/// Enters the other namespaces of the task behind `pidfd`.
pub fn enter_namespaces(pidfd: &OwnedFd) -> Result<(), SetupError> {
    let others = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWCGROUP
        | CloneFlags::CLONE_NEWNET;
    setns(pidfd, others).map_err(task_step("enter the task's namespaces"))
}

/// Takes from the calling process, which is root in the task's namespaces, what a task's root has no right to.
pub fn keep_rights_of(options: &ContainerOptions) -> Result<(), SetupError> {
    capabilities::drop_from_process(capabilities::of_task(options)?, true)
}

/// What a process is in its task.
#[derive(Debug)]
pub enum ProcessRole {
    /// The first one, whose end is the task's.
    First {
        /// The program to run over it, where the spec asks for an init.
        init: Option<OwnedFd>,
    },
    /// A command beside it, killed when its parent ends.
    Command,
}

/// Replaces the calling process by the command `line`, with the task's user, environment and capabilities.
/// The process is in the task's root file system already.
pub fn exec(record: &TaskRecord, line: &[String], role: ProcessRole) -> Result<Infallible, SetupError> {
    // Until the task's program runs, its other processes see nothing of this one.
    set_dumpable(false).map_err(step("hide the process"))?;
    let user = user::resolve(record)?;
    let environment = command::environment(record, &user);
    let directory = command::working_dir(record);
    unistd::chdir(directory.as_str()).map_err(task_step(format!("change to {directory}")))?;
    let file = command::find_program(line, &environment)?;
    let arguments = strings(line, "command")?;
    let variables = strings(&environment, "environment")?;
    let capabilities = capabilities::of_task(&record.launch.options)?;

    syscalls::close_inherited_on_exec().map_err(step("close descriptors"))?;
    limits::apply(&record.launch.options)?;
    reset_signals()?;
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    streams::give_to(user.uid).map_err(step("hand over standard streams"))?;
    capabilities::drop_from_bounding_set(capabilities)?;
    user::switch_to(&user)?;
    capabilities::drop_from_process(capabilities, user.uid == 0)?;
    if matches!(role, ProcessRole::Command) {
        // After the change of user, which would undo it.
        set_pdeathsig(Signal::SIGKILL).map_err(step("end with the parent"))?;
    }
    set_no_new_privs().map_err(step("set no_new_privs"))?;
    seccomp::install(capabilities)?;

    let Err(error) = match role {
        ProcessRole::First { init: None } | ProcessRole::Command => {
            unistd::execve(&file, &arguments, &variables)
        }
        ProcessRole::First { init: Some(program) } => {
            let words = [c"init", c"init", file.as_c_str(), c"--"].into_iter();
            let words: Vec<_> = words.chain(arguments.iter().map(CString::as_c_str)).collect();
            unistd::fexecve(program, &words, &variables)
        }
    };
    let program = line.first().cloned().unwrap_or_default();
    Err(SetupError::NotRunnable { program, source: error.into() })
}

fn strings(texts: &[String], field: &'static str) -> Result<Vec<CString>, SetupError> {
    let converted = texts.iter().map(|text| CString::new(text.as_str()));
    converted.collect::<Result<_, _>>().map_err(|_| SetupError::Nul { field })
}

/// Resets ignored and blocked signals, which exec would keep.
fn reset_signals() -> Result<(), SetupError> {
    let settable = Signal::iterator().filter(|signal| !matches!(signal, Signal::SIGKILL | Signal::SIGSTOP));
    syscalls::set_signals(settable, false).map_err(step("reset signals"))?;
    SigSet::empty().thread_set_mask().map_err(step("unblock signals"))
}
