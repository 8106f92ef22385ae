//! Runs an image registry with TLS and authentication on the lab's client machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use mesh_lab::layout::CLIENT_ADDRESS;
use serde_json::json;
use tempfile::TempDir;

use crate::support::harness::{CmdOutput, Lab};
use crate::support::images::pack_whoami;

pub const USER: &str = "ann";
pub const PASSWORD: &str = "hunter2-at-the-lab";
/// The bcrypt hash of [`PASSWORD`], as written by `htpasswd -B`.
const HASH: &str = "$2b$05$b6MZPEQxeMpUOsKqkhkIaO9gptX6IqlLHr8HbMa.oPd7gPmb2tVyW";
const CERTIFICATES: &str = "/etc/docker/certs.d";

/// A running registry. Its certificate is installed in `/etc/docker/certs.d` until the value is dropped.
pub struct Registry {
    pub dir: TempDir,
    pub address: String,
    process: Child,
    trusted: PathBuf,
}

impl Registry {
    /// Starts the registry. All tests share `/etc/docker/certs.d`, so each claims a port by creating its directory there.
    pub fn start(lab: &Lab) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let claim = |port| {
            let address = format!("{CLIENT_ADDRESS}:{port}");
            let trusted = Path::new(CERTIFICATES).join(&address);
            fs::create_dir_all(CERTIFICATES)
                .and_then(|()| fs::create_dir(&trusted))
                .ok()?;
            Some((address, trusted))
        };
        let (address, trusted) = (5000..6000).find_map(claim).expect("a port should be unclaimed");
        let made = rcgen::generate_simple_self_signed([CLIENT_ADDRESS.to_string()]).unwrap();
        let file = |name: &str, text: String| fs::write(dir.path().join(name), text).unwrap();
        file("cert.pem", made.cert.pem());
        file("key.pem", made.signing_key.serialize_pem());
        file("users", format!("{USER}:{HASH}\n"));
        let path = |name: &str| dir.path().join(name);
        let settings = json!({
            "version": "0.1",
            "log": {"level": "error"},
            "storage": {"filesystem": {"rootdirectory": path("data")}},
            "http": {"addr": address, "tls": {"certificate": path("cert.pem"), "key": path("key.pem")}},
            "auth": {"htpasswd": {"realm": "lab", "path": path("users")}},
        });
        // The registry expects YAML. The settings can be written as JSON, which is valid YAML.
        file("config.yml", settings.to_string());
        fs::copy(path("cert.pem"), trusted.join("ca.crt")).unwrap();
        let log = File::create(path("log")).unwrap();
        let requests = File::create(path("requests")).unwrap();
        let serve = || {
            let mut command = Command::new("docker-registry");
            command
                .arg("serve")
                .arg(path("config.yml"))
                .stdout(requests)
                .stderr(log)
                .spawn()
                .unwrap()
        };
        let process = lab.client(serve);
        let registry = Self {
            dir,
            address,
            process,
            trusted,
        };
        lab.wait("the registry to respond", || {
            lab.client(|| registry.curl("GET", "", &[])).ok().map(drop)
        });
        registry
    }

    /// Sends an authenticated request. Returns the response headers and body, or curl's error message.
    fn curl(&self, method: &str, target: &str, more: &[&str]) -> Result<String, String> {
        let url = if target.starts_with("https:") {
            target.into()
        } else {
            format!("https://{}/v2/{target}", self.address)
        };
        let login = format!("{USER}:{PASSWORD}");
        let mut command = Command::new("curl");
        command
            .args(["-sS", "--fail", "--http1.1", "-i", "-u", &login, "-X", method])
            .arg("--cacert")
            .arg(self.dir.path().join("cert.pem"));
        let ran = CmdOutput::from(command.args(more).arg(url).output().unwrap());
        if ran.code == 0 {
            Ok(ran.stdout)
        } else {
            Err(ran.stderr)
        }
    }

    /// Returns the number of successful requests with `method` for a manifest so far.
    pub fn manifest_requests(&self, method: &str) -> usize {
        let log = fs::read_to_string(self.dir.path().join("requests")).unwrap();
        let request = format!("\"{method} /v2/app/manifests/");
        log.lines()
            .filter(|line| line.contains(&request) && line.contains("\" 200 "))
            .count()
    }

    /// Uploads a file as a blob and returns its descriptor (digest and size).
    fn push(&self, path: &Path) -> serde_json::Value {
        let sum = Command::new("sha256sum").arg(path).output().unwrap().stdout;
        let digest = format!(
            "sha256:{}",
            String::from_utf8(sum).unwrap().split(' ').next().unwrap()
        );
        let begun = self
            .curl("POST", "app/blobs/uploads/", &["-H", "content-length: 0"])
            .unwrap();
        let location = begun
            .lines()
            .find_map(|line| line.strip_prefix("Location: "))
            .unwrap();
        let (data, kind) = (
            format!("@{}", path.display()),
            "content-type: application/octet-stream",
        );
        let target = format!("{location}&digest={digest}");
        self.curl("PUT", &target, &["-H", kind, "--data-binary", &data])
            .unwrap();
        json!({"digest": digest, "size": fs::metadata(path).unwrap().len()})
    }

    /// Pushes an image of the `whoami` test server to the registry as `app:TAG`. The server reports `version` in its
    /// responses.
    pub fn push_image(&self, tag: &str, version: &str) {
        let layer = self.dir.path().join("layer");
        pack_whoami(&layer);
        self.push_with_layer(tag, version, &layer);
    }

    /// Pushes an image to the registry as `app:TAG`. The tar archive `layer` is the image's only layer. The image sets
    /// the environment variable `WHOAMI_VERSION` to `version`.
    pub fn push_with_layer(&self, tag: &str, version: &str, layer: &Path) {
        let (mut layer, config) = (self.push(layer), self.dir.path().join("config"));
        let process = json!({"Entrypoint": ["/bin/whoami"], "Env": [format!("WHOAMI_VERSION={version}")]});
        let layers = json!({"type": "layers", "diff_ids": [layer["digest"]]});
        let text = json!({"architecture": "amd64", "os": "linux", "config": process, "rootfs": layers});
        fs::write(&config, text.to_string()).unwrap();
        let mut config = self.push(&config);
        layer["mediaType"] = "application/vnd.oci.image.layer.v1.tar".into();
        config["mediaType"] = "application/vnd.oci.image.config.v1+json".into();
        let kind = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
        let kind = format!("content-type: {kind}");
        self.curl(
            "PUT",
            &format!("app/manifests/{tag}"),
            &["-H", &kind, "--data", &manifest.to_string()],
        )
        .unwrap();
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // Ignore errors, because the process and the directories may be gone already.
        let _ = (self.process.kill(), self.process.wait());
        let _ = (fs::remove_dir_all(&self.trusted), fs::remove_dir(CERTIFICATES));
    }
}
