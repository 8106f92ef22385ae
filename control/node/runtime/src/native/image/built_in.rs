//! The built-in `mesh/whoami` images, which every node has. They contain the daemon's binary, which runs
//! [`mesh_whoami`] when it is invoked as `whoami`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use mesh_model::port::Port;
use mesh_model::spec::{HealthConfig, HealthTest};
use parking_lot::Mutex;

use super::ImageConfig;

const REPOSITORY: &str = "mesh/whoami";
const TAGS: [&str; 2] = ["1", "2"];
/// The directories in the file system layer of the built-in images, with their permission modes. All standard mount
/// points are included, so that they need not be created when a task starts.
const DIRECTORIES: [(&str, u32); 7] = [
    ("bin", 0o755),
    ("dev", 0o755),
    ("etc", 0o755),
    ("proc", 0o555),
    ("root", 0o700),
    ("sys", 0o555),
    ("tmp", 0o1777),
];
const PASSWD: &str = "root:x:0:0:root:/root:/bin/whoami\nnobody:x:65534:65534:nobody:/:/bin/whoami\n";
const GROUP: &str = "root:x:0:\nnogroup:x:65534:\n";

/// Health check interval during the start period. It is short because the `whoami` server is ready within milliseconds.
/// Checking more often would overload a node on which many tasks start slowly.
const START_INTERVAL: Duration = Duration::from_millis(25);
/// Start period of the built-in images' health check, during which failed checks do not count. It must be long enough
/// for tasks that delay their startup with `whoami --start-delay`.
const START_PERIOD: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES: u32 = 3;

/// Returns the references of all built-in images.
pub fn references() -> [String; TAGS.len()] {
    TAGS.map(|tag| format!("{REPOSITORY}:{tag}"))
}

/// Returns the configuration of a built-in image, or `None` if `reference` is not built in.
pub fn config(reference: &str) -> Option<ImageConfig> {
    let tag = reference.strip_prefix(REPOSITORY)?.strip_prefix(':')?;
    TAGS.contains(&tag).then(|| ImageConfig {
        entrypoint: vec!["/bin/whoami".to_owned()],
        env: vec![format!("WHOAMI_VERSION={tag}")],
        ..ImageConfig::default()
    })
}

/// Returns the health check for the built-in `whoami` program when it runs with `args` and `env`. The check is empty if
/// these settings do not make `whoami` serve HTTP.
pub fn health_config(args: &[String], env: &[String]) -> HealthConfig {
    let port = mesh_whoami::http_port(args, env).and_then(Port::new);
    let Some(port) = port else {
        return HealthConfig::default();
    };
    HealthConfig {
        test: HealthTest::Http {
            port,
            path: "/healthz".to_owned(),
        },
        interval: Some(INTERVAL),
        timeout: Some(TIMEOUT),
        start_period: Some(START_PERIOD),
        start_interval: Some(START_INTERVAL),
        retries: Some(RETRIES),
    }
}

/// Creates the file system layer of the built-in images at `path`, with the binary `exe` as `/bin/whoami`. The layer is
/// built in a temporary directory and then renamed atomically. Does nothing if the layer exists. This call blocks.
pub fn ensure_layer(exe: &Path, path: &Path) -> io::Result<()> {
    // Tasks that start together wait for one copy of the binary, instead of making one copy each.
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = CREATING.lock();
    if path.exists() {
        return Ok(());
    }
    let temp_dir = path.with_extension("new");
    if temp_dir.exists() {
        fs::remove_dir_all(&temp_dir)?;
    }
    fs::create_dir_all(&temp_dir)?;
    // Set the modes explicitly, so that the umask does not affect the image.
    set_mode(&temp_dir, 0o755)?;
    for (directory, mode) in DIRECTORIES {
        let directory = temp_dir.join(directory);
        fs::create_dir(&directory)?;
        set_mode(&directory, mode)?;
    }
    let etc = [
        ("passwd", PASSWD),
        ("group", GROUP),
        ("hosts", ""),
        ("hostname", ""),
        ("resolv.conf", ""),
    ];
    for (name, text) in etc {
        let file = temp_dir.join("etc").join(name);
        fs::write(&file, text)?;
        set_mode(&file, 0o644)?;
    }
    link_or_copy(exe, &temp_dir.join("bin/whoami"))?;
    fs::rename(&temp_dir, path)
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Hard-links `exe` to `to`, so that several test nodes on one machine share one copy in memory. Falls back to copying,
/// for example across file systems or if the binary was replaced while it ran.
fn link_or_copy(exe: &Path, to: &Path) -> io::Result<()> {
    let linked = fs::canonicalize(exe).and_then(|file| {
        let same = fs::metadata(&file)?.ino() == fs::metadata(exe)?.ino();
        let executable = fs::metadata(&file)?.mode() & 0o111 == 0o111;
        if same && executable {
            fs::hard_link(file, to)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    });
    linked.or_else(|_| {
        fs::copy(exe, to)?;
        fs::set_permissions(to, Permissions::from_mode(0o755))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_tasks_create_layer_after_failed_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let (exe, layers) = (dir.path().join("meshd"), dir.path().join("layers"));
        let layer = layers.join("whoami");
        ensure_layer(&exe, &layer).expect_err("the binary does not exist yet");
        let binary = vec![7; 8 << 20];
        fs::write(&exe, &binary).unwrap();
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    ensure_layer(&exe, &layer).unwrap();
                    assert!(fs::read(layer.join("bin/whoami")).unwrap() == binary);
                });
            }
        });
        assert_eq!(
            fs::read_dir(layers).unwrap().count(),
            1,
            "no temporary directory should remain"
        );
    }

    #[test]
    fn whoami_image_has_health_check_only_if_it_serves_http() {
        assert_eq!(
            health_config(&["ping".to_owned(), "web".to_owned()], &[]),
            HealthConfig::default()
        );
        let test = HealthTest::Http {
            port: Port::new(80).expect("port"),
            path: "/healthz".to_owned(),
        };
        assert_eq!(health_config(&[], &[]).test, test);
    }
}
