//! Tests reverse proxies that cache the IP addresses of tasks. nginx resolves the addresses once at startup. Traefik
//! polls the Swarm API for them every 15 s. Neither proxy retries a failed request at another address. Traefik is
//! tested only in `make test-full`.

use std::env;
use std::fs;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::harness::{Lab, count};
use crate::support::images::copy_program;
use crate::support::nodes::on;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{Load, assert_no_failures, paced, whoami_without_stall};

/// Requests per second through each proxy. The requests are spread over `CLIENTS` clients. If one client blocks on a
/// dead node, the others keep sending and can still observe failures.
const RATE: u32 = 300;
const CLIENTS: u32 = 300;

const NGINX_CONF: &str = "
    daemon off; user root; pid /pid; events {}
    http {
        access_log off;
        upstream web { server tasks.web max_fails=0; }
        server { listen 80; location / { proxy_pass http://web; proxy_next_upstream off; } }
    }";

/// A reverse proxy for the service `web`. It runs as a task on n1.
struct Proxy {
    name: &'static str,
    port: u16,
    /// Path of the proxy's executable, which the `.ci/setup` script installs.
    program: String,
    arguments: &'static str,
}

/// The results of the requests that the test clients sent through one reverse proxy.
struct ProxyResults {
    loads: Vec<Load>,
    /// Start time of the last failed request.
    last_failure: Option<Instant>,
}

impl Proxy {
    fn all() -> Vec<Self> {
        let cache = env::var("XDG_CACHE_HOME").unwrap_or_else(|_| env::var("HOME").unwrap() + "/.cache");
        let nginx = Self {
            name: "nginx",
            port: 8080,
            program: mesh_tests::find_program("nginx").expect("nginx should be in PATH"),
            arguments: "-c /etc/nginx.conf",
        };
        let traefik = Self {
            name: "traefik",
            port: 8081,
            program: format!("{cache}/mesh/tools/traefik/bin/traefik"),
            arguments: "--providers.swarm.exposedByDefault=false --global.checkNewVersion=false",
        };
        [nginx, traefik].into_iter().take(count(1, 2)).collect()
    }

    fn import(&self, lab: &Lab) {
        let dir = tempfile::tempdir().unwrap();
        let (root, archive) = (dir.path().join("root"), dir.path().join("root.tar"));
        copy_program(&self.program, &root);
        for folder in ["etc", "var/lib/nginx", "var/log/nginx"] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        for (file, text) in [
            ("passwd", "root:x:0:0::/:\n"),
            ("group", "root:x:0:\n"),
            ("nginx.conf", NGINX_CONF),
        ] {
            fs::write(root.join("etc").join(file), text).unwrap();
        }
        assert!(
            Command::new("tar")
                .current_dir(root)
                .arg("-cf")
                .arg(&archive)
                .arg(".")
                .status()
                .unwrap()
                .success()
        );
        lab.must(&format!(
            "image import {} proxy/{}:1",
            archive.display(),
            self.name
        ));
    }

    fn start(&self, lab: &Lab) {
        self.import(lab);
        let Self {
            name,
            port,
            program,
            arguments,
        } = self;
        lab.must(&format!(
            "service create -d --name {name} --network app --constraint node.role==manager -p {port}:80 \
             --restart-condition none --mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock \
             proxy/{name}:1 {program} {arguments}"
        ));
        self.wait_serving(lab);
    }

    /// Waits until 30 consecutive requests succeed, which is enough to reach every task.
    fn wait_serving(&self, lab: &Lab) {
        let serves = || (0..30).all(|_| whoami_without_stall(on(1, self.port)).is_ok());
        lab.wait(&format!("{} to serve", self.name), || {
            lab.client(serves).then_some(())
        });
    }

    fn load(&self, lab: &Lab, stop: &AtomicBool) -> ProxyResults {
        let failures = Mutex::new(Vec::new());
        let send = |_| {
            let began = Instant::now();
            whoami_without_stall(on(1, self.port))
                .map(|_| began.elapsed())
                .map_err(|error| {
                    failures.lock().unwrap().push(began);
                    format!("{}: {error}", self.name)
                })
        };
        let client = |number| {
            // Stagger the clients, so that the requests are evenly spaced.
            thread::sleep(Duration::from_secs(1) / RATE * number);
            lab.client(|| paced(RATE / CLIENTS, stop, send))
        };
        let loads = thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|number| scope.spawn(move || client(number)))
                .collect();
            clients.into_iter().map(|client| client.join().unwrap()).collect()
        });
        ProxyResults {
            loads,
            last_failure: failures.into_inner().unwrap().into_iter().max(),
        }
    }
}

/// Runs `work` while clients send requests through every proxy. Returns the result of `work` and the request results
/// for each proxy.
fn under_load<T>(lab: &Lab, proxies: &[Proxy], work: impl FnOnce() -> T) -> (T, Vec<ProxyResults>) {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stop_guard = StopOnDrop(&stop);
        let loads: Vec<_> = proxies
            .iter()
            .map(|proxy| scope.spawn(|| proxy.load(lab, &stop)))
            .collect();
        let done = work();
        drop(stop_guard);
        (done, loads.into_iter().map(|load| load.join().unwrap()).collect())
    })
}

/// Waits until all three tasks of the service `web` are running, and the number of them on node n3 equals `wanted`.
fn wait_tasks_on_n3(lab: &Lab, wanted: usize) {
    lab.wait(&format!("three running tasks, {wanted} of them on n3"), || {
        let tasks = lab.running("web");
        (tasks.len() == 3 && tasks.iter().filter(|task| task.node == 3).count() == wanted).then_some(())
    });
    lab.wait_converged();
}

fn spread(lab: &Lab) {
    lab.must("service rebalance web");
    wait_tasks_on_n3(lab, 1);
}

fn update_and_drain(lab: &Lab) {
    for order in ["start-first", "stop-first"]
        .into_iter()
        .cycle()
        .take(count(2, 12))
    {
        lab.must(&format!("service update --force --update-order {order} web"));
    }
    for _ in 0..count(1, 3) {
        spread(lab);
        lab.must("node update --availability drain n3");
        wait_tasks_on_n3(lab, 0);
        lab.must("node update --availability active n3");
    }
    spread(lab);
}

/// Crashes node n3 and waits until every proxy sends its requests to tasks on the remaining nodes. Returns the time
/// just before the crash.
fn cut_power(lab: &Lab, proxies: &[Proxy]) -> Instant {
    let victim = lab
        .running("web")
        .into_iter()
        .find(|task| task.node == 3)
        .unwrap();
    for proxy in proxies {
        // Before crashing node n3, wait until the proxy has sent a request to the task on n3. The proxy might otherwise
        // use only its open connections to the other tasks, and the crash would not affect it.
        lab.wait(&format!("{} to use the task on n3", proxy.name), || {
            lab.client(|| whoami_without_stall(on(1, proxy.port)))
                .ok()
                .filter(|answer| answer["task"] == victim.id)
        });
    }
    let cut = Instant::now();
    lab.fault(&["crash", "n3"]);
    lab.wait_node_status(3, "down");
    for proxy in proxies {
        proxy.wait_serving(lab);
    }
    cut
}

#[test]
#[ignore = "slow"]
fn proxies_that_cache_task_addresses_survive_updates_drains_and_crashes() {
    let (lab, proxies) = (Lab::up("proxies", 3), Proxy::all());
    lab.must("network create -d overlay app");
    lab.must(
        "service create --name web --network app --replicas 3 --update-monitor 100ms --restart-delay 0s \
         --label mesh.drain=500ms --label traefik.enable=true --label traefik.http.routers.web.rule=PathPrefix(`/`) \
         --label traefik.http.services.web.loadbalancer.server.port=80 mesh/whoami:1",
    );
    for proxy in &proxies {
        proxy.start(&lab);
    }
    for (proxy, seen) in proxies
        .iter()
        .zip(under_load(&lab, &proxies, || update_and_drain(&lab)).1)
    {
        print!("{}, updates and drains: ", proxy.name);
        assert_no_failures(&seen.loads);
    }
    for round in 0..count(1, 2) {
        if round > 0 {
            wait_tasks_on_n3(&lab, 0);
            lab.fault(&["start", "n3"]);
            lab.wait_node_status(3, "ready");
            spread(&lab);
        }
        let (cut, seen) = under_load(&lab, &proxies, || cut_power(&lab, &proxies));
        for (proxy, seen) in proxies.iter().zip(seen) {
            let failed: usize = seen.loads.iter().map(|load| load.failed.len()).sum();
            let last = seen.last_failure.unwrap_or(cut).saturating_duration_since(cut);
            println!(
                "{}, node crash: {failed} requests failed; the last started {last:.2?} after the crash",
                proxy.name
            );
        }
    }
}
