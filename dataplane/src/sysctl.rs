//! Reads and writes the sysctls of a network namespace.

use std::fs;
use std::io;
use std::path::PathBuf;

use crate::netns::{Netns, NetnsError};

/// Error from reading or writing a sysctl.
#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    /// The network namespace could not be entered.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The sysctl does not exist, or the kernel rejected the access.
    #[error("cannot {action} sysctl {path}: {source}")]
    Refused {
        /// The operation that failed: `read` or `write`.
        action: &'static str,
        /// Path of the sysctl under `/proc/sys`.
        path: PathBuf,
        source: io::Error,
    },
}

/// Writes `value` to a sysctl in `netns`. `key` uses slashes, as in `net/ipv4/conf/eth0/rp_filter`, because interface
/// names may contain dots.
pub fn write(netns: &Netns, key: &str, value: &str) -> Result<(), SysctlError> {
    netns.run(|| write_in_current_netns(key, value))?
}

/// Writes several sysctls, skipping those that do not exist (such as IPv6 settings on a kernel without IPv6). Stops at
/// the first other error.
pub fn write_existing(netns: &Netns, settings: &[(&str, &str)]) -> Result<(), SysctlError> {
    netns.run(|| {
        settings
            .iter()
            .try_for_each(|(key, value)| match write_in_current_netns(key, value) {
                Err(SysctlError::Refused { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                    Ok(())
                }
                other => other,
            })
    })?
}

/// Reads a sysctl in `netns` and returns its value without trailing whitespace.
pub fn read(netns: &Netns, key: &str) -> Result<String, SysctlError> {
    netns.run(|| {
        let path = path_of(key);
        fs::read_to_string(&path)
            .map(|text| text.trim_end().to_owned())
            .map_err(|source| SysctlError::Refused {
                action: "read",
                path,
                source,
            })
    })?
}

/// Writes a sysctl in the calling thread's namespace.
fn write_in_current_netns(key: &str, value: &str) -> Result<(), SysctlError> {
    let path = path_of(key);
    fs::write(&path, value).map_err(|source| SysctlError::Refused {
        action: "write",
        path,
        source,
    })
}

/// Returns the path of a sysctl. `/proc/sys/net` always refers to the namespace of the thread that opens it, so `/proc`
/// need not be remounted.
fn path_of(key: &str) -> PathBuf {
    PathBuf::from("/proc/sys").join(key)
}
