//! Makes meshd and meshctl independent of the host's C library.
//!
//! The build script `link.rs` links both programs statically. A static glibc still loads the modules that the host's
//! `/etc/nsswitch.conf` names, and crashes in them. [`ignore_host_modules`] prevents that.
//!
//! glibc loads other code only for `iconv`, for locales other than "C" and for `getaddrinfo` with `AI_IDN`. The
//! programs use none of those.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod local_names;

/// Makes this process look up hosts in `/etc/hosts` and DNS, and users, groups and services only in the files in
/// `/etc`. Call it first in `main`, before any thread starts. Does nothing with a C library other than glibc.
pub fn ignore_host_modules() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::use_built_in_services();
}
