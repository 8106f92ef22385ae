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
mod error;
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

pub use self::error::{SetupError, step, task_step};
pub use self::user::resolve as resolve_user;
use super::task_dir::{TaskDir, TaskRecord};
use crate::syscalls;
use crate::task::TaskFile;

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
