//! Drops a helper's privileges and limits its resources. [`super::syscalls`] completes the confinement.

use std::path::Path;
use std::{fs, io};

use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, chdir, chroot, geteuid, setgid, setgroups, setuid};
use rustix::io::Errno;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set, set_capabilities,
};

use crate::FILE_SIZE_MAX;

/// The rights and limits of a confined helper.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the rights are independent")]
pub struct Sandbox {
    /// The UID and GID, which no other helper may have. Debian and systemd leave 65520 to 65533 unassigned. Avoid
    /// 65532, which distroless images use.
    pub user: u32,
    /// Maximum size of the heap and the thread stacks (`RLIMIT_DATA`), in bytes. The helper aborts at the limit.
    pub memory: u64,
    /// Whether the helper may open outgoing TCP and UDP connections.
    pub connects: bool,
    /// Whether the helper may call listen(2) and set `SO_REUSEADDR`, to reopen a listener that it has shut down.
    pub listens: bool,
    /// Whether the helper may call shutdown(2), except on its standard streams. It cannot call recvmsg(2) then.
    pub half_closes: bool,
    /// Whether the helper may access the entries of the BPF maps that it has already opened.
    pub uses_bpf_maps: bool,
}

impl Sandbox {
    /// Confines the process, which must have only one thread. The directory `root` is created, deleted and then used as
    /// the root directory. A process without privileges, such as a test, keeps its user and its root directory.
    pub(super) fn drop_privileges(&self, root: &Path) -> io::Result<()> {
        // In a static executable, the getrandom crate opens /dev/urandom on first use and then keeps it open.
        rand::random::<u8>();
        for (resource, limit) in [
            (Resource::RLIMIT_NOFILE, u64::MAX),
            (Resource::RLIMIT_DATA, self.memory),
            (Resource::RLIMIT_FSIZE, FILE_SIZE_MAX),
            (Resource::RLIMIT_CORE, 0),
        ] {
            let limit = limit.min(getrlimit(resource)?.1);
            setrlimit(resource, limit, limit)?;
        }
        if geteuid().is_root() && !capabilities(None)?.permitted.is_empty() {
            fs::create_dir_all(root)?;
            chdir(root)?;
            fs::remove_dir(root)?;
            chroot(".")?;
            clear_bounding_set()?;
            setgroups(&[])?;
            setgid(Gid::from_raw(self.user))?;
            setuid(Uid::from_raw(self.user))?;
        }
        // `setuid` keeps the inheritable set, and keeps all sets if the service manager has set securebits.
        let none = CapabilitySet::empty();
        set_capabilities(
            None,
            CapabilitySets {
                effective: none,
                permitted: none,
                inheritable: none,
            },
        )?;
        prctl::set_no_new_privs()?;
        // Keep other processes with the same UID from tracing this process or reading its memory and descriptors.
        Ok(prctl::set_dumpable(false)?)
    }
}

fn clear_bounding_set() -> io::Result<()> {
    for number in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << number)) {
            // The kernel has no further capabilities.
            Err(Errno::INVAL) => break,
            removed => removed?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod needs_root {
    use std::io::Write as _;
    use std::net::{Shutdown, TcpListener, UdpSocket};
    use std::os::unix::net::{UnixDatagram, UnixStream};
    use std::process::Command;

    use rustix::net::{RecvAncillaryBuffer, RecvFlags, recvmsg};

    use super::*;

    const SANDBOX: Sandbox = Sandbox {
        user: 65_520,
        memory: 64 << 20,
        connects: true,
        listens: false,
        half_closes: true,
        uses_bpf_maps: true,
    };

    fn attack(directory: &Path) {
        let (mut journal, _reader) = UnixStream::pair().unwrap();
        SANDBOX.drop_privileges(&directory.join("root")).unwrap();
        assert!(!directory.exists() && !Path::new("/../etc").exists() && fs::write("/file", "").is_err());
        assert!(
            Vec::<u8>::new().try_reserve(64 << 20).is_err(),
            "the memory limit applies"
        );
        crate::server::syscalls::restrict(&SANDBOX).unwrap();
        for (name, error) in [
            ("open a file", fs::File::open("/").err()),
            ("start a process", Command::new("/bin/true").status().err()),
            (
                "send a signal",
                nix::sys::signal::kill(nix::unistd::getpid(), None)
                    .err()
                    .map(Into::into),
            ),
            (
                "become traceable",
                prctl::set_dumpable(true).err().map(Into::into),
            ),
            ("open a Unix socket", UnixDatagram::unbound().err()),
            ("open a listener", TcpListener::bind("127.0.0.1:0").err()),
            (
                "listen on a reserved port",
                rustix::net::listen(&journal, 1).err().map(Into::into),
            ),
            (
                "close meshd's log",
                rustix::net::shutdown(io::stderr(), rustix::net::Shutdown::Write)
                    .err()
                    .map(Into::into),
            ),
            ("copy a descriptor", journal.try_clone().err()),
            (
                "receive a descriptor",
                recvmsg(
                    &journal,
                    &mut [],
                    &mut RecvAncillaryBuffer::default(),
                    RecvFlags::DONTWAIT,
                )
                .err()
                .map(Into::into),
            ),
            ("reconfigure meshd's log", journal.set_nonblocking(true).err()),
        ] {
            assert_eq!(
                error.and_then(|error| error.raw_os_error()),
                Some(nix::libc::ENOSYS),
                "{name}"
            );
        }
        journal.write_all(b"line").unwrap();
        journal.shutdown(Shutdown::Write).unwrap();
        UdpSocket::bind("127.0.0.1:0").unwrap();
        std::thread::spawn(rand::random::<u8>).join().unwrap();
    }

    #[test]
    fn confined_process_cannot_reach_files_processes_or_local_sockets() {
        const DIRECTORY: &str = "MESH_SANDBOX_DIRECTORY";
        if let Some(directory) = std::env::var_os(DIRECTORY) {
            return attack(directory.as_ref());
        }
        let (directory, mut child) = (tempfile::tempdir().unwrap(), Command::new(crate::OWN_EXECUTABLE));
        let output = child
            .arg("confined_process_cannot")
            .env(DIRECTORY, directory.path())
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(" 1 passed"),
            "{output:?}"
        );
    }
}
