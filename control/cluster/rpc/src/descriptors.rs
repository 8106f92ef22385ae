//! The last file descriptors of the daemon are kept for its own work: its tasks, their probes and its disk.

use std::os::fd::{AsRawFd, RawFd};

use nix::sys::resource::{Resource, getrlimit};

/// Descriptors that are kept, where there are many;
const RESERVE: u64 = 256;

/// else this part of them.
const SHARE: u64 = 4;

/// Whether a descriptor that was opened a moment ago is one of the last. The kernel gives out the lowest that is free, so that
/// all below it are in use.
pub fn is_one_of_the_last(opened: &impl AsRawFd) -> bool {
    getrlimit(Resource::RLIMIT_NOFILE).is_ok_and(|(limit, _)| is_reserved(opened.as_raw_fd(), limit))
}

fn is_reserved(opened: RawFd, limit: u64) -> bool {
    let first = limit - RESERVE.min(limit / SHARE);
    u64::try_from(opened).is_ok_and(|opened| opened >= first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_of_the_descriptors_is_kept_and_not_more_than_it_takes() {
        let first = |limit| (0..1 << 20).find(|opened| is_reserved(*opened, limit));
        assert_eq!((first(1024), first(64), first(1 << 19)), (Some(768), Some(48), Some((1 << 19) - 256)));
        assert!(!is_one_of_the_last(&std::fs::File::open("/dev/null").unwrap()));
    }
}
