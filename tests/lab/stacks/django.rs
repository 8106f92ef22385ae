//! Releases the application in `tests/lab/stacks/django` under load.
//!
//! nginx passes uploads to Django, which stores each in a volume and in PostgreSQL. A Celery worker then reads the file.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::docs;
use crate::support::harness::{CmdOutput, Lab};
use crate::support::nodes::on;
use crate::support::shop::ROLLOUT_TIMEOUT;
use crate::support::tasks::{home, task_ids};
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{Load, STALL_LIMIT, assert_no_failures, paced};

const HOST: &str = "gallery.example.com";
/// The services that keep running.
const SERVICES: [&str; 5] = ["nginx", "web", "worker", "redis", "db"];
/// Number of nodes. Each node receives the uploads of one client.
const NODES: u8 = 3;
/// Uploads per second of each client.
const RATE: u32 = 2;
/// Number of uploads in 40 seconds, which is longer than a request can wait for a service without a ready task.
const UPLOADS_BEYOND_HOLD: usize = 40 * NODES as usize * RATE as usize;
/// Time after which meshctl reports what a service waits for. A busy machine can take that long for a good release.
const SILENT_WAIT: Duration = Duration::from_secs(15);

/// The application, running in a lab.
struct Gallery {
    lab: Lab,
    checkout: TempDir,
    /// Number of uploads that have been sent, including the failed ones.
    uploads: AtomicUsize,
}

impl Drop for Gallery {
    /// Prints the application's errors after a failure, because a client sees only a status.
    fn drop(&mut self) {
        if thread::panicking() {
            let logs = "meshctl stack ps --no-trunc gallery
                for service in nginx web worker; do meshctl service logs -t --tail 40 gallery_$service; done";
            let ran = self.shell(logs);
            print!("{}{}", ran.stdout, ran.stderr);
        }
    }
}

impl Gallery {
    /// Starts a lab and deploys release 1.
    fn deployed(name: &str) -> Self {
        let gallery = Self {
            lab: Lab::up(name, NODES),
            checkout: tempfile::tempdir().unwrap(),
            uploads: AtomicUsize::new(0),
        };
        let source = format!("{}/tests/lab/stacks/django", docs::REPOSITORY);
        gallery
            .shell(&format!("{source}/images; cp -r {source}/. ."))
            .ok();
        gallery.deploy("1").ok();
        gallery
    }

    fn shell(&self, script: &str) -> CmdOutput {
        self.lab.shell(&self.checkout, script)
    }

    /// Deploys `release`. The result has both of meshctl's output streams in `stdout`.
    fn deploy(&self, release: &str) -> CmdOutput {
        let started = Instant::now();
        let ran = self.shell(&format!(
            "RELEASE={release} timeout 600 meshctl stack deploy 2>&1"
        ));
        println!("release {release} took {:?}:\n{}", started.elapsed(), ran.stdout);
        ran
    }

    /// Deploys `release` as revision 2. Asserts that meshctl prints one line for each of the `changed` objects, and
    /// otherwise only the name of the file and the verdict.
    fn deploy_concisely(&self, release: &str, changed: &[&str]) {
        let started = Instant::now();
        let printed = self.deploy(release).ok();
        let is_slow = started.elapsed() >= SILENT_WAIT;
        let verdict = format!("Stack gallery runs revision 2.\n  gallery_nginx: http://{HOST}\n");
        let lines = printed
            .strip_prefix("Using compose.yaml for stack gallery\n")
            .and_then(|rest| rest.strip_suffix(&verdict))
            .unwrap_or_else(|| panic!("{printed}"))
            .lines();
        // A progress line starts with the name of its service.
        let reported: Vec<_> = lines
            .filter(|it| !(is_slow && it.starts_with("gallery_")))
            .collect();
        assert_eq!(reported.len(), changed.len(), "{printed}");
        for name in changed {
            assert!(reported.iter().any(|it| it.contains(name)), "{printed}");
        }
    }

    fn sql(&self, sql: &str) -> String {
        let command = ["exec", "gallery_db.1", "psql", "-U", "postgres", "-Atc", sql];
        self.lab.ctl(&command).ok().trim().to_owned()
    }

    fn wait_for_sql(&self, sql: &str, expected: &str) {
        self.lab
            .wait_up_to(ROLLOUT_TIMEOUT, &format!("`{sql}` to return {expected}"), || {
                (self.sql(sql) == expected).then_some(())
            });
    }

    fn get(&self, path: &str) -> String {
        self.lab.client(|| send(1, "GET", path, "")).unwrap()
    }

    /// Uploads files through `node` until `stop` is set.
    fn upload_until(&self, node: u8, stop: &AtomicBool) -> Load {
        self.lab.client(|| {
            paced(RATE, stop, |_| {
                let started = Instant::now();
                let number = self.uploads.fetch_add(1, Ordering::Relaxed);
                send(node, "POST", "/upload", &format!("file-{number}"))
                    .map(|_| started.elapsed())
                    .map_err(|error| format!("n{node}: {error}"))
            })
        })
    }

    /// Waits until the clients have sent `count` more uploads.
    fn wait_for_uploads(&self, count: usize) {
        let target = self.uploads.load(Ordering::Relaxed) + count;
        self.lab.wait_up_to(ROLLOUT_TIMEOUT, "more uploads", || {
            (self.uploads.load(Ordering::Relaxed) >= target).then_some(())
        });
    }

    /// Runs `work` under load. Asserts that every upload succeeds, is stored once, and is read by the worker.
    fn assert_no_loss(&self, work: impl FnOnce()) {
        let stop = &AtomicBool::new(false);
        let loads: Vec<_> = thread::scope(|scope| {
            let stop_guard = StopOnDrop(stop);
            let clients: Vec<_> = (1..=NODES)
                .map(|node| scope.spawn(move || self.upload_until(node, stop)))
                .collect();
            self.wait_for_uploads(20);
            work();
            self.wait_for_uploads(20);
            drop(stop_guard);
            clients.into_iter().map(|it| it.join().unwrap()).collect()
        });
        assert_no_failures(&loads);
        let sent = self.uploads.load(Ordering::Relaxed);
        assert_eq!(self.sql("SELECT count(*) FROM gallery_upload"), sent.to_string());
        self.wait_for_sql("SELECT count(*) - count(processed_by) FROM gallery_upload", "0");
        for number in [0, sent - 1] {
            assert_eq!(
                self.get(&format!("/uploads/file-{number}")),
                format!("file-{number}")
            );
        }
    }

    /// Asserts that the services with the application's code specify `release`, and that it handled the last upload.
    fn assert_runs(&self, release: &str) {
        let mut images = BTreeSet::new();
        for service in ["gallery_web", "gallery_worker", "gallery_migrate"] {
            let shown = self.lab.cluster(&format!("/services/{service}"));
            let digest = shown["ImageDigest"].as_str().unwrap();
            images.insert(format!("{}@{digest}", image(&shown["Spec"]["TaskTemplate"])));
        }
        for service in ["gallery_web", "gallery_worker"] {
            let tasks = self.lab.running(service);
            assert_eq!(tasks.len(), 1, "{service}: {tasks:?}");
            images.insert(image(&tasks[0].value["Spec"]).to_owned());
        }
        let tag = format!("gallery/app:{release}@");
        assert!(
            images.len() == 1 && images.iter().all(|it| it.contains(&tag)),
            "{images:?}"
        );
        let version = self.get("/version");
        assert!(version.starts_with(&format!("release {release},")), "{version}");
        assert_eq!(
            self.sql("SELECT processed_by FROM gallery_upload ORDER BY id DESC LIMIT 1"),
            release
        );
    }

    /// Returns the IDs of the running tasks of all services except the `changed` ones.
    fn tasks_except(&self, changed: &[&str]) -> BTreeSet<String> {
        SERVICES
            .into_iter()
            .filter(|service| !changed.contains(service))
            .flat_map(|service| task_ids(&self.lab, &format!("gallery_{service}")))
            .collect()
    }

    /// Waits until each service has one running task, which is not on `node`.
    fn wait_until_vacated(&self, node: u8) {
        for service in SERVICES {
            let tasks = || self.lab.running(&format!("gallery_{service}"));
            self.lab
                .wait_up_to(ROLLOUT_TIMEOUT, &format!("{service} to leave n{node}"), || {
                    matches!(&tasks()[..], [task] if task.node != node).then_some(())
                });
        }
    }
}

fn image(task_spec: &Value) -> &str {
    task_spec["ContainerSpec"]["Image"].as_str().unwrap()
}

/// Sends one request to the gateway of `node`, without retries. Returns the body, and fails unless the status is 200.
fn send(node: u8, method: &str, path: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&on(node, 80).into(), STALL_LIMIT)?;
    // The gateway lets a request wait while a service moves to another node.
    stream.set_read_timeout(Some(ROLLOUT_TIMEOUT))?;
    let length = body.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\nContent-Length: {length}");
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
    let response = io::read_to_string(stream)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => Err(io::Error::other(format!("unexpected response {response:?}"))),
    }
}

#[test]
#[ignore = "builds an image with Django"]
fn good_release_loses_no_request() {
    let gallery = Gallery::deployed("django");
    let untouched = gallery.tasks_except(&["web", "worker"]);
    let changed = ["gallery_migrate", "gallery_web", "gallery_worker"];
    gallery.assert_no_loss(|| gallery.deploy_concisely("2", &changed));
    gallery.assert_runs("2");
    assert_eq!(gallery.tasks_except(&["web", "worker"]), untouched);
}

#[test]
#[ignore = "builds an image with Django"]
fn crashing_release_loses_no_request() {
    let gallery = Gallery::deployed("djcrash");
    let untouched = gallery.tasks_except(&["worker"]);
    gallery.assert_no_loss(|| {
        let failed = gallery.deploy("crashing");
        assert_eq!(failed.code, 1, "{failed:?}");
        for text in [
            "Worker failed to boot",
            "gallery_migrate has already run",
            "back at revision 1",
        ] {
            assert!(failed.stdout.contains(text), "{text:?} is missing in {failed:?}");
        }
    });
    // If two workers fail at once, gunicorn's own traceback pushes the cause out of the deployment's excerpt.
    let logs = gallery.shell("meshctl service logs gallery_web 2>&1").ok();
    assert!(logs.contains("No module named"), "{logs}");
    gallery.assert_runs("1");
    assert_eq!(gallery.tasks_except(&["worker"]), untouched);
}

/// A task has ten minutes to start, even with a health check, so the test rolls back as an impatient operator would.
#[test]
#[ignore = "builds an image with Django"]
fn release_that_never_listens_loses_no_request() {
    let gallery = Gallery::deployed("djhang");
    let untouched = gallery.tasks_except(&["worker"]);
    gallery.assert_no_loss(|| {
        gallery
            .shell("RELEASE=hanging meshctl stack deploy --detach")
            .ok();
        gallery.wait_for_sql(
            "SELECT bool_or(processed_by = 'hanging') FROM gallery_upload",
            "t",
        );
        gallery.lab.wait("the new web server to fail a health check", || {
            let tasks = gallery.lab.must("service ps --no-trunc gallery_web");
            tasks.contains("health check failed").then_some(())
        });
        gallery.wait_for_uploads(UPLOADS_BEYOND_HOLD);
        print!(
            "{}",
            gallery
                .shell("timeout 300 meshctl stack rollback gallery 2>&1")
                .ok()
        );
    });
    gallery.assert_runs("1");
    assert_eq!(gallery.tasks_except(&["worker"]), untouched);
}

#[test]
#[ignore = "builds an image with Django"]
fn changed_secret_loses_no_request() {
    let gallery = Gallery::deployed("djsecret");
    let untouched = gallery.tasks_except(&["web"]);
    fs::write(gallery.checkout.path().join("secrets/api_key"), "second").unwrap();
    gallery.assert_no_loss(|| gallery.deploy_concisely("1", &["secret gallery_api_key", "gallery_web"]));
    assert_eq!(gallery.get("/version"), "release 1, key second");
    assert_eq!(gallery.tasks_except(&["web"]), untouched);
}

/// nginx, Django and the worker share the uploads, so they must all stop before the volume can move.
#[test]
#[ignore = "builds an image with Django"]
fn drain_with_busy_worker_loses_no_request() {
    let gallery = Gallery::deployed("djdrain");
    let lab = &gallery.lab;
    let node = home(lab, "gallery_worker");
    assert_ne!(home(lab, "gallery_db"), node);
    lab.client(|| send(node, "POST", "/export", "")).unwrap();
    gallery.wait_for_sql("SELECT state FROM gallery_export", "running");

    gallery.assert_no_loss(|| {
        lab.must(&format!("node update --availability drain n{node}"));
        lab.wait_up_to(ROLLOUT_TIMEOUT, "the worker to begin its shutdown", || {
            let logs = lab.ctl(&["service", "logs", "gallery_worker"]);
            (logs.stdout + &logs.stderr)
                .contains("Warm shutdown")
                .then_some(())
        });
        gallery.wait_for_uploads(UPLOADS_BEYOND_HOLD);
        gallery.sql("UPDATE gallery_export SET state = 'finishing'");
        gallery.wait_until_vacated(node);
    });
    assert_eq!(gallery.sql("SELECT state FROM gallery_export"), "done");
    gallery.assert_runs("1");
}

/// Redis has data of its own and stops first, so Django has to reconnect.
#[test]
#[ignore = "builds an image with Django"]
fn drain_of_broker_loses_no_request() {
    let gallery = Gallery::deployed("djbroker");
    let node = home(&gallery.lab, "gallery_redis");
    assert_ne!(home(&gallery.lab, "gallery_db"), node);
    gallery.assert_no_loss(|| {
        gallery
            .lab
            .must(&format!("node update --availability drain n{node}"));
        gallery.wait_until_vacated(node);
    });
    gallery.assert_runs("1");
}
