//! Restricts glibc's Name Service Switch (NSS) to its built-in services, and replaces the module `nss-myhostname`.

#![expect(unsafe_code, reason = "no library wraps these functions of glibc")]

use std::ffi::{CStr, c_char, c_int};
use std::{fs, ptr};

use nix::libc::addrinfo;
use nix::unistd::gethostname;

use crate::local_names::{is_listed, is_localhost, is_same_name};

/// The databases of nsswitch.conf(5), except for `hosts`.
const FILE_DATABASES: [&CStr; 13] = [
    c"aliases",
    c"ethers",
    c"group",
    c"gshadow",
    c"initgroups",
    c"netgroup",
    c"networks",
    c"passwd",
    c"protocols",
    c"publickey",
    c"rpc",
    c"services",
    c"shadow",
];

unsafe extern "C" {
    /// Overrides one line of `/etc/nsswitch.conf` for the life of the process. `<nss.h>` declares it.
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;

    /// glibc's own `getaddrinfo`, under the name that the linker's `--wrap` gives it.
    fn __real_getaddrinfo(
        name: *const c_char,
        service: *const c_char,
        hints: *const addrinfo,
        result: *mut *mut addrinfo,
    ) -> c_int;
}

pub fn use_built_in_services() {
    configure(c"hosts", c"files dns");
    for database in FILE_DATABASES {
        configure(database, c"files");
    }
}

fn configure(database: &CStr, services: &CStr) {
    // SAFETY: both arguments are C strings, and glibc keeps no pointer to them.
    let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    assert_eq!(status, 0, "glibc cannot configure the NSS database {database:?}");
}

/// Receives every call of `getaddrinfo` in the program. Resolves `localhost`, its subdomains and the machine's own name
/// to the loopback addresses if `/etc/hosts` lacks them. DNS is queried first only for the machine's own name.
///
/// # Safety
///
/// The arguments must be valid for getaddrinfo(3).
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_getaddrinfo(
    name: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    result: *mut *mut addrinfo,
) -> c_int {
    // SAFETY: the pointers are the caller's, null or static C strings.
    let look_up = |name, service| unsafe { __real_getaddrinfo(name, service, hints, result) };
    if name.is_null() {
        return look_up(name, service);
    }
    // SAFETY: the caller passes a C string.
    let text = unsafe { CStr::from_ptr(name) }.to_string_lossy();
    if !is_localhost(&text) || is_in_hosts_file(&text) {
        let status = look_up(name, service);
        if status == 0 || !(is_localhost(&text) || is_own_name(&text)) {
            return status;
        }
    }
    // Without a name, `getaddrinfo` returns the loopback addresses, but it then requires a service.
    look_up(
        ptr::null(),
        if service.is_null() { c"0".as_ptr() } else { service },
    )
}

fn is_in_hosts_file(name: &str) -> bool {
    fs::read("/etc/hosts").is_ok_and(|hosts| is_listed(&String::from_utf8_lossy(&hosts), name))
}

fn is_own_name(name: &str) -> bool {
    gethostname().is_ok_and(|own| is_same_name(&own.to_string_lossy(), name))
}

#[cfg(test)]
mod tests {
    use std::net::ToSocketAddrs;

    #[test]
    fn subdomain_of_localhost_resolves_to_loopback() {
        super::use_built_in_services();
        let found: Vec<_> = ("registry.mesh.localhost", 5000)
            .to_socket_addrs()
            .unwrap()
            .collect();
        assert!(found.contains(&([127, 0, 0, 1], 5000).into()), "{found:?}");
        assert!(
            found.iter().all(|address| address.ip().is_loopback()),
            "{found:?}"
        );
    }
}
