//! Limits of each process of a task (setrlimit(2)), and its weight when memory runs out.

use std::fs;

use mesh_core::spec::{ContainerOptions, Ulimit};
use nix::libc::rlim_t;
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

use super::{SetupError, step, task_step};

/// What `--ulimit` calls them.
const NAMES: [(&str, Resource); 15] = [
    ("core", Resource::RLIMIT_CORE),
    ("cpu", Resource::RLIMIT_CPU),
    ("data", Resource::RLIMIT_DATA),
    ("fsize", Resource::RLIMIT_FSIZE),
    ("locks", Resource::RLIMIT_LOCKS),
    ("memlock", Resource::RLIMIT_MEMLOCK),
    ("msgqueue", Resource::RLIMIT_MSGQUEUE),
    ("nice", Resource::RLIMIT_NICE),
    ("nofile", Resource::RLIMIT_NOFILE),
    ("nproc", Resource::RLIMIT_NPROC),
    ("rss", Resource::RLIMIT_RSS),
    ("rtprio", Resource::RLIMIT_RTPRIO),
    ("rttime", Resource::RLIMIT_RTTIME),
    ("sigpending", Resource::RLIMIT_SIGPENDING),
    ("stack", Resource::RLIMIT_STACK),
];

/// Sets the limits of the calling process, and of all that it starts.
pub fn apply(options: &ContainerOptions) -> Result<(), SetupError> {
    set_defaults()?;
    for limit in &options.ulimits {
        set(limit)?;
    }
    if options.oom_score_adj != 0 {
        fs::write("/proc/self/oom_score_adj", options.oom_score_adj.to_string())
            .map_err(task_step("set oom_score_adj"))?;
    }
    Ok(())
}

/// Forbids core dumps, which would fill the writable layer or take secrets to the node's disk, and limits open files as
/// systemd gives them to services, within what this host allows.
fn set_defaults() -> Result<(), SetupError> {
    // Not 0, which says nothing to a program that the host pipes them to (core(5)).
    setrlimit(Resource::RLIMIT_CORE, 1, 1).map_err(step("limit core dumps"))?;
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).map_err(step("read the limit of open files"))?;
    let hard = most.min(524_288);
    setrlimit(Resource::RLIMIT_NOFILE, hard.min(65_536), hard).map_err(step("limit open files"))
}

fn set(limit: &Ulimit) -> Result<(), SetupError> {
    let doing = || format!("set ulimit {}={}:{}", limit.name, limit.soft, limit.hard);
    let Some((_, resource)) = NAMES.iter().find(|(name, _)| *name == limit.name) else {
        return Err(task_step(doing())(std::io::Error::from(std::io::ErrorKind::InvalidInput)));
    };
    // -1 is none.
    let value = |value: i64| rlim_t::try_from(value).unwrap_or(RLIM_INFINITY);
    setrlimit(*resource, value(limit.soft), value(limit.hard)).map_err(task_step(doing()))
}
