//! A private Docker Engine for tests, with its own data, sockets and cgroup. It does not change the host's network.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use rustix::process::{PidfdFlags, pidfd_open};

use crate::support::TEST_TIMEOUT;

static ENGINES: AtomicU32 = AtomicU32::new(0);

/// A running dockerd. Dropping it stops the engine and removes its containers and data.
pub struct Engine {
    pub dir: PathBuf,
    cgroup: String,
    program: &'static str,
    live_restore: bool,
    daemon: Mutex<Child>,
}

/// Returns a shared Docker Engine for tests that do not restart the engine. The engine stops when the last reference is
/// dropped.
pub fn shared() -> Arc<Engine> {
    static SHARED: Mutex<Weak<Engine>> = Mutex::new(Weak::new());
    let mut shared = SHARED.lock();
    if let Some(engine) = shared.upgrade() {
        return engine;
    }
    let engine = Arc::new(Engine::start(true));
    *shared = Arc::downgrade(&engine);
    engine
}

impl Engine {
    /// Starts an engine. With `live_restore`, its containers survive an engine restart.
    pub fn start(live_restore: bool) -> Self {
        Self::start_program("dockerd", live_restore)
    }

    /// Starts an engine by running `program`, which takes dockerd's arguments.
    pub fn start_program(program: &'static str, live_restore: bool) -> Self {
        let number = ENGINES.fetch_add(1, Ordering::Relaxed);
        let cgroup = format!("mesh-docker-test-{}-{number}", std::process::id());
        let dir = std::env::temp_dir().join(&cgroup);
        fs::create_dir_all(&dir).expect("directory");
        let daemon = Mutex::new(spawn(program, &dir, &cgroup, live_restore));
        let engine = Self {
            dir,
            cgroup,
            program,
            live_restore,
            daemon,
        };
        engine.wait_ready();
        engine
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("sock")
    }

    /// Runs `docker ARGS` against this engine and returns its trimmed output. Panics if the command fails.
    pub fn docker(&self, args: &[&str]) -> String {
        let host = format!("unix://{}", self.socket().display());
        let output = Command::new("docker")
            .args(["-H", &host])
            .args(args)
            .output()
            .expect("docker");
        assert!(
            output.status.success(),
            "docker {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).expect("text").trim().to_owned()
    }

    /// Kills dockerd with SIGKILL, and waits until its containerd has exited too.
    pub fn crash(&self) {
        let pid_file = self.dir.join("run/containerd/containerd.pid");
        // dockerd starts its own containerd only if the host does not run one.
        let containerd = fs::read_to_string(&pid_file).ok().map(|pid| {
            let pid = rustix::process::Pid::from_raw(pid.trim().parse().expect("number")).expect("pid");
            pidfd_open(pid, PidfdFlags::empty()).expect("containerd")
        });
        let mut daemon = self.daemon.lock();
        daemon.kill().expect("kill");
        daemon.wait().expect("wait");
        let Some(containerd) = containerd else { return };
        poll(
            &mut [PollFd::new(containerd.as_fd(), PollFlags::POLLIN)],
            PollTimeout::NONE,
        )
        .expect("poll");
        fs::remove_file(pid_file).expect("pid");
    }

    /// Stops dockerd gracefully, as a package upgrade does.
    pub fn stop(&self) {
        let mut daemon = self.daemon.lock();
        let _ended = kill(
            Pid::from_raw(i32::try_from(daemon.id()).expect("pid")),
            Signal::SIGTERM,
        );
        let _ended = daemon.wait();
    }

    /// Starts dockerd again after a stop or a crash.
    pub fn restart(&self) {
        let _old = fs::remove_file(self.dir.join("pid"));
        let _old = fs::remove_file(self.socket());
        *self.daemon.lock() = spawn(self.program, &self.dir, &self.cgroup, self.live_restore);
        self.wait_ready();
    }

    fn wait_ready(&self) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while UnixStream::connect(self.socket()).is_err() {
            let ended = self.daemon.lock().try_wait().expect("wait");
            let log = || fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            assert!(
                ended.is_none() && Instant::now() < deadline,
                "dockerd did not start: {}",
                log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        self.docker(&["version"]);
    }
}

fn spawn(program: &str, dir: &Path, cgroup: &str, live_restore: bool) -> Child {
    let log = File::options()
        .create(true)
        .append(true)
        .open(dir.join("log"))
        .expect("log");
    let at = |name: &str| dir.join(name).display().to_string();
    Command::new(program)
        .args([
            "--data-root",
            &at("data"),
            "--exec-root",
            &at("run"),
            "--pidfile",
            &at("pid"),
        ])
        .args([
            "--host",
            &format!("unix://{}", at("sock")),
            "--cgroup-parent",
            &format!("/{cgroup}"),
        ])
        // On a host with systemd, the default driver accepts only a slice as the parent.
        .arg("--exec-opt=native.cgroupdriver=cgroupfs")
        .args([
            "--bridge=none",
            "--iptables=false",
            "--ip6tables=false",
            "--ip-forward=false",
        ])
        .args(["--ip-masq=false", "--userland-proxy=false"])
        .arg(format!("--live-restore={live_restore}"))
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("log"))
        .stderr(log)
        .spawn()
        .expect("failed to run dockerd; run `.ci/setup tests` and add ~/.cache/mesh/tools/bin to PATH")
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop();
        // Kill all processes in the engine's cgroups, because containers outlive dockerd if live-restore is enabled.
        let group = Path::new("/sys/fs/cgroup");
        let groups = fs::read_dir(group)
            .expect("cgroups")
            .flatten()
            .map(|entry| entry.path());
        let groups: Vec<_> = groups
            .chain([group.to_owned()])
            .map(|path| path.join(&self.cgroup))
            .collect();
        for group in &groups {
            let _none = fs::write(group.join("cgroup.kill"), "1");
        }
        for group in &groups {
            remove_group(group);
        }
        let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
        let points = mounts
            .lines()
            .rev()
            .filter_map(|line| line.split(' ').nth(4))
            .map(Path::new);
        for point in points.filter(|point| point.starts_with(&self.dir)) {
            let _gone = umount2(point, MntFlags::MNT_DETACH);
        }
        let removed = fs::remove_dir_all(&self.dir);
        assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
    }
}

/// Removes a cgroup and its descendants. If a cgroup still contains processes, waits for them to exit.
fn remove_group(path: &Path) {
    for entry in fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.path().is_dir())
    {
        remove_group(&entry.path());
    }
    let deadline = Instant::now() + TEST_TIMEOUT;
    while fs::remove_dir(path).is_err_and(|error| error.kind() == ErrorKind::ResourceBusy) {
        assert!(Instant::now() < deadline, "{} is in use", path.display());
        std::thread::sleep(Duration::from_millis(5));
    }
}
