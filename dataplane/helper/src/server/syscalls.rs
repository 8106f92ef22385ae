//! Limits a helper to the system calls that it needs for serving on descriptors that it already has (seccomp(2)).
//!
//! Some omissions protect descriptors that the helper shares with meshd. With `listen`, the DNS server could accept
//! connections on the cluster port that it reserves. With `shutdown`, `ioctl`, `F_SETFL` or socket-level options, a
//! helper could break meshd's connection to the journal.

use std::collections::BTreeMap;

use nix::libc::{self, c_int, c_long};
use seccompiler::SeccompCmpOp::{Eq, Gt, MaskedEq};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

use super::Sandbox;

/// The system calls that every helper may make with any arguments.
const UNCONDITIONAL: &[c_long] = &[
    // Descriptors
    libc::SYS_accept4,
    libc::SYS_close,
    libc::SYS_ftruncate,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_pwrite64,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_write,
    libc::SYS_writev,
    // Waiting and time
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_futex,
    libc::SYS_nanosleep,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_restart_syscall,
    libc::SYS_sched_yield,
    // Memory
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Threads and signals
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
];

/// `BPF_MAP_LOOKUP_ELEM`, `BPF_MAP_UPDATE_ELEM` and `BPF_MAP_DELETE_ELEM`.
const BPF_ENTRY_COMMANDS: [c_int; 3] = [1, 2, 3];
/// The bits of the second argument of socket(2) that hold the type instead of flags.
const SOCKET_TYPE: SeccompCmpOp = MaskedEq(0xf);

/// Installs the filter in all threads. Other system calls fail with `ENOSYS`, which makes the C library fall back from
/// a newer call such as `clone3`.
pub fn restrict(sandbox: &Sandbox) -> seccompiler::Result<()> {
    let mut rules: BTreeMap<_, _> = UNCONDITIONAL.iter().map(|call| (*call, Vec::new())).collect();
    if sandbox.connects {
        rules.extend([libc::SYS_bind, libc::SYS_connect].map(|call| (call, Vec::new())));
    }
    // With both calls, a helper could pass itself a copy of its standard error over Tokio's signal socket pair, and
    // shut down the copy.
    if !sandbox.half_closes {
        rules.insert(libc::SYS_recvmsg, Vec::new());
    }
    // Each condition consists of an argument's index, a comparison and a value.
    let mut allow = |call, conditions: &[(u8, SeccompCmpOp, c_int)]| {
        let conditions = conditions.iter().cloned().map(|(index, comparison, value)| {
            SeccompCondition::new(
                index,
                SeccompCmpArgLen::Dword,
                comparison,
                value.cast_unsigned().into(),
            )
        });
        rules
            .entry(call)
            .or_default()
            .push(SeccompRule::new(conditions.collect::<Result<_, _>>()?)?);
        seccompiler::Result::Ok(())
    };
    allow(
        libc::SYS_clone,
        &[(0, MaskedEq(libc::CLONE_THREAD as u64), libc::CLONE_THREAD)],
    )?;
    allow(libc::SYS_tgkill, &[(0, Eq, std::process::id().cast_signed())])?;
    allow(libc::SYS_prctl, &[(0, Eq, libc::PR_SET_NAME)])?;
    allow(libc::SYS_fcntl, &[(1, Eq, libc::F_GETFD)])?;
    allow(libc::SYS_fcntl, &[(1, Eq, libc::F_GETFL)])?;
    allow(
        libc::SYS_setsockopt,
        &[(1, Eq, libc::IPPROTO_TCP), (2, Eq, libc::TCP_NODELAY)],
    )?;
    if sandbox.connects {
        allow(
            libc::SYS_setsockopt,
            &[(1, Eq, libc::IPPROTO_IP), (2, Eq, libc::IP_BIND_ADDRESS_NO_PORT)],
        )?;
        allow(
            libc::SYS_setsockopt,
            &[(1, Eq, libc::SOL_SOCKET), (2, Eq, libc::SO_KEEPALIVE)],
        )?;
        allow(
            libc::SYS_setsockopt,
            &[(1, Eq, libc::IPPROTO_TCP), (2, Eq, libc::TCP_KEEPIDLE)],
        )?;
        allow(
            libc::SYS_setsockopt,
            &[(1, Eq, libc::SOL_SOCKET), (2, Eq, libc::SO_RCVBUF)],
        )?;
        allow(
            libc::SYS_setsockopt,
            &[(1, Eq, libc::IPPROTO_TCP), (2, Eq, libc::TCP_NOTSENT_LOWAT)],
        )?;
        for family in [libc::AF_INET, libc::AF_INET6] {
            for (kind, protocol) in [
                (libc::SOCK_DGRAM, 0),
                (libc::SOCK_STREAM, 0),
                (libc::SOCK_STREAM, libc::IPPROTO_TCP),
            ] {
                allow(
                    libc::SYS_socket,
                    &[(0, Eq, family), (1, SOCKET_TYPE, kind), (2, Eq, protocol)],
                )?;
            }
        }
    }
    if sandbox.listens {
        allow(libc::SYS_listen, &[(0, Gt, libc::STDERR_FILENO)])?;
        allow(
            libc::SYS_setsockopt,
            &[(1, Eq, libc::SOL_SOCKET), (2, Eq, libc::SO_REUSEADDR)],
        )?;
    }
    if sandbox.half_closes {
        allow(libc::SYS_shutdown, &[(0, Gt, libc::STDERR_FILENO)])?;
    }
    if sandbox.uses_bpf_maps {
        for command in BPF_ENTRY_COMMANDS {
            allow(libc::SYS_bpf, &[(0, Eq, command)])?;
        }
    }
    let denied = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let filter = SeccompFilter::new(
        rules,
        denied,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?;
    seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)
}
