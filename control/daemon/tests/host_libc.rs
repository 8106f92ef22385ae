//! Runs meshd and meshctl with a Name Service Switch (NSS) module of the host that must never be loaded.

mod needs_root {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::path::{Path, PathBuf};
    use std::process::{Command, Output};

    /// An NSS module that ends the process as soon as it is loaded.
    const MODULE: &str = "__attribute__((constructor)) void load(void) { __builtin_trap(); }";

    /// Installs the module in new namespaces, which have no DNS server, and runs the arguments.
    const MACHINE: &str = r#"
        cc -shared -fPIC -nostdlib -o libnss_trap.so.2 trap.c
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=user -keyout key.pem -out cert.pem 2>/dev/null
        cp cert.pem ca.pem
        ip link set lo up
        echo machine >/proc/sys/kernel/hostname
        mount -t tmpfs etc /etc
        echo 'hosts: trap files dns' >/etc/nsswitch.conf
        printf '192.0.2.1 listed.test\n127.0.0.2 listed.localhost\n' >/etc/hosts
        LD_LIBRARY_PATH=$PWD exec "$@""#;

    /// Runs `program` with the module. `MESH_BIN` selects the directory of other binaries than those of this build.
    fn run(program: &str, arguments: &[&str]) -> Output {
        let own = || {
            Path::new(env!("CARGO_BIN_EXE_meshd"))
                .parent()
                .unwrap()
                .to_owned()
        };
        let binaries = std::env::var_os("MESH_BIN").map_or_else(own, PathBuf::from);
        let dir = tempfile::tempdir().unwrap();
        // meshd drops its privileges before the lookup.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        fs::write(dir.path().join("trap.c"), MODULE).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--uts", "sh", "-ec", MACHINE, "sh"]);
        command
            .arg(binaries.join(program))
            .args(arguments)
            .current_dir(dir.path())
            .output()
            .unwrap()
    }

    fn resolve(name: &str) -> String {
        let output = run("meshd", &["shim", "resolve", &format!("{name}:80")]);
        assert!(output.status.success(), "{name}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn meshd_resolves_without_host_modules() {
        assert_eq!(resolve("listed.test"), "192.0.2.1:80");
        assert!(resolve("missing.test").starts_with("failed to lookup address"));
    }

    #[test]
    fn local_names_resolve_without_hosts_entries() {
        for name in ["localhost", "registry.localhost", "machine"] {
            let address: std::net::SocketAddr = resolve(name).parse().expect(name);
            assert!(address.ip().is_loopback(), "{name}: {address}");
        }
        assert_eq!(resolve("listed.localhost"), "127.0.0.2:80");
    }

    #[test]
    fn meshctl_resolves_without_host_modules() {
        let output = run(
            "meshctl",
            &["-H", "tcp://missing.test", "--cert-path", ".", "node", "ls"],
        );
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("failed to lookup address"),
            "{output:?}"
        );
    }
}
