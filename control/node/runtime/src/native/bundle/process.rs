//! The `process` object of the OCI configuration, for a task's main process and for commands run in the task.

use mesh_model::spec::Ulimit;
use nix::sys::resource::{Resource, getrlimit};
use oci_spec::runtime::{
    BoxBuilder, Capabilities, LinuxCapabilities, PosixRlimit, PosixRlimitBuilder, PosixRlimitType, Process,
    UserBuilder,
};
use rustix::thread::capability_is_in_bounding_set;

use super::capabilities;
use crate::error::RuntimeError;
use crate::exec::ExecCommand;
use crate::native::task_dir::TaskRecord;
use crate::native::user::User;
use crate::task::{default_core_limit, merge};

/// Value of `PATH` if neither the image nor the task sets one.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the OCI process configuration that runs `command` as `user`, with the task's environment, capabilities and
/// limits.
///
/// Fails if the task names an unknown capability or ulimit.
pub fn process(record: &TaskRecord, command: &ExecCommand, user: &User) -> Result<Process, RuntimeError> {
    let (launch, image) = (&record.launch, &record.image.config);
    let options = &launch.options;
    // `HOME` needs no default, because the OCI runtime sets it from the container's `/etc/passwd`.
    let mut defaults = vec![
        format!("PATH={DEFAULT_PATH}"),
        format!("HOSTNAME={}", record.hostname()),
    ];
    defaults.extend(command.terminal.map(|_| "TERM=xterm".to_owned()));
    let env = merge(
        defaults
            .iter()
            .chain(&image.env)
            .chain(&launch.env)
            .chain(&command.env),
    );
    let dir = command
        .dir
        .as_ref()
        .or(launch.dir.as_ref())
        .unwrap_or(&image.working_dir);

    // Drop any requested capability that is not in the current process's bounding set. The node may lack some
    // capabilities, for example if it is a container itself.
    let wanted = capabilities::of_task(options)?;
    let available = wanted
        .iter_names()
        .filter(|(_, bit)| capability_is_in_bounding_set(*bit) == Ok(true));
    let bounding: Capabilities = available.filter_map(|(name, _)| name.parse().ok()).collect();
    let held = if user.uid == 0 {
        bounding.clone()
    } else {
        Capabilities::new()
    };
    let mut sets = LinuxCapabilities::default();
    sets.set_bounding(Some(bounding))
        .set_permitted(Some(held.clone()))
        .set_effective(Some(held));
    sets.set_inheritable(None).set_ambient(None);

    // Include the primary group in the supplementary groups, so that a setgid program cannot drop it (CVE-2022-36109).
    let groups = [&[user.gid], user.groups.as_slice()].concat();
    let mut process = Process::default();
    process
        .set_args(Some(command.argv.clone()))
        .set_env(Some(env))
        .set_cwd(std::path::Path::new("/").join(dir))
        .set_user(
            UserBuilder::default()
                .uid(user.uid)
                .gid(user.gid)
                .additional_gids(groups)
                .build()?,
        )
        .set_capabilities(Some(sets))
        .set_rlimits(Some(rlimits(&options.ulimits)?))
        .set_oom_score_adj(Some(options.oom_score_adj.into()))
        .set_no_new_privileges(Some(options.security.no_new_privileges))
        .set_apparmor_profile(
            options
                .security
                .apparmor_profile
                .clone()
                .filter(|name| name != "unconfined"),
        )
        .set_terminal(Some(command.terminal.is_some()));
    if let Some(size) = command.terminal {
        process.set_console_size(Some(
            BoxBuilder::default()
                .height(size.rows)
                .width(size.columns)
                .build()?,
        ));
    }
    Ok(process)
}

/// Returns the task's ulimits, and defaults for `core` and `nofile` unless the task sets them.
fn rlimits(ulimits: &[Ulimit]) -> Result<Vec<PosixRlimit>, RuntimeError> {
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(_, hard)| hard.min(524_288));
    let mut limits = vec![(PosixRlimitType::RlimitNofile, files.min(65_536), files)];
    for Ulimit { name, soft, hard } in [default_core_limit()].iter().chain(ulimits) {
        let unknown = |_| RuntimeError::Invalid {
            field: "ulimit",
            reason: format!("{name:?}"),
        };
        let kind = format!("RLIMIT_{}", name.to_uppercase())
            .parse()
            .map_err(unknown)?;
        limits.retain(|(other, ..)| *other != kind);
        // The cast turns -1 (unlimited) into `RLIM_INFINITY`.
        limits.push((kind, soft.cast_unsigned(), hard.cast_unsigned()));
    }
    let build = |(kind, soft, hard)| {
        Ok(PosixRlimitBuilder::default()
            .typ(kind)
            .soft(soft)
            .hard(hard)
            .build()?)
    };
    limits.into_iter().map(build).collect()
}
