//! `shim run`: starts a task and supervises it until it exits.
//!
//! Standard input is the listening socket for [`attach`](crate::native::attach). Standard output is a socket on which
//! the daemon sends the task's secrets and configs, and the shim replies with a [`StartReport`].

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::process::ExitCode;

use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::{set_dumpable, set_name};
use nix::sys::signal::Signal;
use nix::unistd::{dup2_stdout, setsid};
use rustix::process::WaitOptions;

use super::streams::Streams;
use crate::error::{Origin, RuntimeError};
use crate::exec::{ExecCommand, TerminalSize};
use crate::logs::{Forwarder, LogWriter};
use crate::native::bundle::devices::Devices;
use crate::native::log_store::part_bytes;
use crate::native::oci::{self, Target};
use crate::native::process::{ProcessIdentity, reap};
use crate::native::task_dir::{Exit, StartReport, TaskDir, TaskRecord};
use crate::native::{bundle, init, rootfs, secret_files, user};
use crate::syscalls;

/// Starts the task in `dir`, waits for it to exit, and records its exit status.
pub fn run(dir: &TaskDir) -> ExitCode {
    let shim = detach().map_err(RuntimeError::io("detach the shim process of task", dir.path()));
    let (report, running) = match shim.and_then(|shim| Ok((shim, start(dir, shim)?))) {
        Ok((shim, (init, streams))) => (StartReport::Started { init, shim }, Some((init.pid, streams))),
        Err(error) => (StartReport::Failed(error.into()), None),
    };
    // Tell the daemon whether the task started. Ignore a write error: if the daemon has exited, the next daemon process
    // reads the task's state files instead.
    let _daemon_exited = serde_json::to_writer(io::stdout(), &report).map(|()| io::stdout().flush());
    let _closed = File::open("/dev/null").map(dup2_stdout);
    let Some((pid, streams)) = running else {
        return ExitCode::FAILURE;
    };
    let code = streams
        .relay_until_exit(pid)
        .and_then(|()| reap(pid, WaitOptions::empty()));
    let code = code.map_err(RuntimeError::io("supervise task", dir.path()));
    if let Err(error) = code.and_then(|code| dir.write_exit(Exit { code })) {
        tracing::error!(%error, "shim failed");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Moves this process out of the daemon's session with `setsid`.
fn detach() -> io::Result<ProcessIdentity> {
    setsid()?;
    set_name(c"mesh-shim")?;
    // Disable core dumps, because a dump would contain the task's secrets.
    set_dumpable(false)?;
    ProcessIdentity::current()
}

fn start(dir: &TaskDir, shim: ProcessIdentity) -> Result<(ProcessIdentity, Streams), RuntimeError> {
    let record = claim(dir, shim)?;
    record.oci.shim_cgroup.join(shim.pid)?;
    // After a failure, kill any process that the OCI runtime has already created, because nothing would supervise it.
    start_container(&record, dir).inspect_err(|_| drop(record.cgroup.kill()))
}

/// Starts the container, and returns its main process and standard streams. A failure can leave processes running.
fn start_container(record: &TaskRecord, dir: &TaskDir) -> Result<(ProcessIdentity, Streams), RuntimeError> {
    let io = |doing| RuntimeError::io(doing, dir.path());
    dir.reserve_exit()?;
    let options = &record.launch.options;
    let mut log = LogWriter::new(
        record.logs.join("log"),
        record.logs.join("log.1"),
        part_bytes(options.log_driver.as_ref())?,
    );
    if let Some(mut forwarder) = Forwarder::new(&record.launch, &record.prepared.container_id)? {
        forwarder
            .connect()
            .map_err(RuntimeError::of_task("connect to the log driver's socket"))?;
        log.forward_to(forwarder);
    }
    let (mut streams, stdio) = Streams::new(options, log).map_err(io("create pipes for task"))?;

    let namespace = "/proc/self/ns/mnt";
    let node_mounts = File::open(namespace).map_err(RuntimeError::io("open", namespace))?;
    write_bundle(record, dir)?;
    let started = oci::start(record, dir, Target::Bundle, stdio, None)?;
    // Return to the node's mount namespace. The shim needed its private namespace only to mount the task's file
    // systems. Staying there would keep a copy of every mount on the node alive.
    setns(&node_mounts, CloneFlags::CLONE_NEWNS).map_err(RuntimeError::io("return to", namespace))?;
    // Make the shim ignore termination signals. This must happen after the task has started, because the task would
    // otherwise inherit the ignored signals.
    syscalls::set_signals([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP], true)
        .map_err(io("set up signal handling for the shim of task"))?;
    if let Some(terminal) = started.terminal {
        streams
            .use_terminal(terminal.into(), options.open_stdin)
            .map_err(io("open the terminal of task"))?;
    }
    oci::wait_for_exec(started.pid).map_err(io("start the main process of task"))?;
    let init = ProcessIdentity::of(started.pid).map_err(io("find the main process of task"))?;
    dir.write_init(init)?;
    Ok((init, streams))
}

/// Registers the calling process as the task's only shim (supervisor process), and returns the task's saved settings
/// from `dir`.
fn claim(dir: &TaskDir, shim: ProcessIdentity) -> Result<TaskRecord, RuntimeError> {
    let removed = || {
        RuntimeError::start(
            Origin::Task,
            format!(
                "the task's saved settings are missing from {}",
                dir.path().display()
            ),
        )
    };
    dir.record()?.ok_or_else(removed)?;
    dir.claim(shim).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => RuntimeError::start(Origin::Task, "the task was already started"),
        _ => RuntimeError::io("register the shim process of task", dir.path())(error),
    })?;
    // Read the task record again after registering this shim, in case the task is being removed concurrently. Removal
    // first deletes the record and then looks for a shim. Therefore either the removal finds this shim, or this read
    // finds no record.
    dir.record()?.ok_or_else(removed)
}

/// Mounts the task's file systems and writes `config.json`.
fn write_bundle(record: &TaskRecord, dir: &TaskDir) -> Result<(), RuntimeError> {
    let (launch, options) = (&record.launch, &record.launch.options);
    let daemon = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    let files = daemon
        .and_then(secret_files::receive)
        .map_err(RuntimeError::io("receive the secrets of task", dir.path()))?;
    let mut argv = launch.main_process(record.image.config.command_line(&launch.command, &launch.args));
    if argv.first().is_none_or(String::is_empty) {
        return Err(RuntimeError::start(Origin::Task, "no command specified"));
    }
    if options.init {
        argv.splice(..0, [init::PATH.to_owned(), "--".to_owned()]);
    }
    let (root, mounts) = rootfs::mount_all(record, dir, &files)?;
    let terminal = options.tty.then_some(TerminalSize { rows: 0, columns: 0 });
    let command = ExecCommand {
        argv,
        terminal,
        ..ExecCommand::default()
    };
    let process = bundle::process::process(record, &command, &user::resolve(&root, record, None)?)?;
    crate::state_file::write(
        &dir.file("config.json"),
        &bundle::config(record, process, mounts, Devices::find(options)?)?,
    )
}
