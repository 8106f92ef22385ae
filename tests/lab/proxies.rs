//! Reverse proxies that know tasks by their addresses, and hear of changes late or never: Debian's nginx, which resolves
//! them once, and in `make test-full` Traefik, whose Swarm provider asks every 15 s. Neither tries another address.

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use crate::docker::copy_program;
use crate::failover::Raised;
use crate::harness::{Lab, count};
use crate::ingress::on;
use crate::traffic::{Load, flawless, paced, whoami};

/// Requests a second through each proxy, over so many clients that those who wait for a dead node hide no failures.
const RATE: u32 = 300;
const CLIENTS: u32 = 300;

const NGINX_CONF: &str = "
    daemon off; user root; pid /pid; events {}
    http {
        access_log off;
        upstream web { server tasks.web max_fails=0; }
        server { listen 80; location / { proxy_pass http://web; proxy_next_upstream off; } }
    }";

/// A proxy before the service `web`: a task on n1.
struct Proxy {
    name: &'static str,
    port: u16,
    /// Where `.ci/setup` has put it.
    program: String,
    arguments: &'static str,
}

/// What the clients of one proxy saw.
struct Seen {
    loads: Vec<Load>,
    /// When the last request began that failed.
    last_failure: Option<Instant>,
}

impl Proxy {
    fn all() -> Vec<Self> {
        let cache = env::var("XDG_CACHE_HOME").unwrap_or_else(|_| env::var("HOME").unwrap() + "/.cache");
        let nginx = Self {
            name: "nginx",
            port: 8080,
            program: "/usr/sbin/nginx".into(),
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
        for (file, text) in
            [("passwd", "root:x:0:0::/:\n"), ("group", "root:x:0:\n"), ("nginx.conf", NGINX_CONF)]
        {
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
        lab.must(&format!("image import {} proxy/{}:1", archive.display(), self.name));
    }

    fn start(&self, lab: &Lab) {
        self.import(lab);
        let Self { name, port, program, arguments } = self;
        lab.must(&format!(
            "service create -d --name {name} --network app --constraint node.role==manager -p {port}:80 \
             --restart-condition none --mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock \
             proxy/{name}:1 {program} {arguments}"
        ));
        self.wait_serving(lab);
    }

    /// Waits until requests succeed one after the other, more of them than there are tasks.
    fn wait_serving(&self, lab: &Lab) {
        let serves = || (0..30).all(|_| whoami(on(1, self.port)).is_ok());
        lab.wait(&format!("{} to serve", self.name), || lab.client(serves).then_some(()));
    }

    fn load(&self, lab: &Lab, stop: &AtomicBool) -> Seen {
        let failures = Mutex::new(Vec::new());
        let ask = |_| {
            let began = Instant::now();
            whoami(on(1, self.port)).map(|_| began.elapsed()).map_err(|error| {
                failures.lock().unwrap().push(began);
                format!("{}: {error}", self.name)
            })
        };
        let client = |number| {
            // Each begins in its turn, so that requests come evenly.
            thread::sleep(Duration::from_secs(1) / RATE * number);
            lab.client(|| paced(RATE / CLIENTS, stop, ask))
        };
        let loads = thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
            clients.into_iter().map(|client| client.join().unwrap()).collect()
        });
        Seen { loads, last_failure: failures.into_inner().unwrap().into_iter().max() }
    }
}

/// Does `work` while every proxy is asked.
fn under_load<T>(lab: &Lab, proxies: &[Proxy], work: impl FnOnce() -> T) -> (T, Vec<Seen>) {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let raised = Raised(&stop);
        let loads: Vec<_> = proxies.iter().map(|proxy| scope.spawn(|| proxy.load(lab, &stop))).collect();
        let done = work();
        drop(raised);
        (done, loads.into_iter().map(|load| load.join().unwrap()).collect())
    })
}

/// Waits until all three tasks of `web` run, so many of them on n3.
fn wait_tasks_on_n3(lab: &Lab, wanted: usize) {
    lab.wait(&format!("{wanted} of three tasks on n3"), || {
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
    for order in ["start-first", "stop-first"].into_iter().cycle().take(count(2, 50)) {
        lab.must(&format!("service update --force --update-order {order} web"));
    }
    for _ in 0..count(1, 10) {
        spread(lab);
        lab.must("node update --availability drain n3");
        wait_tasks_on_n3(lab, 0);
        lab.must("node update --availability active n3");
    }
    spread(lab);
}

/// Cuts the power of n3 and waits until every proxy serves without it. Gives when the cut began.
fn cut_power(lab: &Lab, proxies: &[Proxy]) -> Instant {
    let victim = lab.running("web").into_iter().find(|task| task.node == 3).unwrap();
    for proxy in proxies {
        // Connections that a proxy keeps open to the other tasks may be all that it uses.
        lab.wait(&format!("{} to use the task on n3", proxy.name), || {
            lab.client(|| whoami(on(1, proxy.port))).ok().filter(|answer| answer["task"] == victim.id)
        });
    }
    let cut = Instant::now();
    lab.fault(&["crash", "n3"]);
    lab.wait_seen(3, "down");
    for proxy in proxies {
        proxy.wait_serving(lab);
    }
    cut
}

#[test]
fn proxies_that_know_old_addresses_lose_no_request_in_updates_and_drains_and_get_over_power_cuts() {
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
    for (proxy, seen) in proxies.iter().zip(under_load(&lab, &proxies, || update_and_drain(&lab)).1) {
        print!("{}, updates and drains: ", proxy.name);
        flawless(&seen.loads);
    }
    for round in 0..count(1, 5) {
        if round > 0 {
            wait_tasks_on_n3(&lab, 0);
            lab.fault(&["start", "n3"]);
            lab.wait_seen(3, "ready");
            spread(&lab);
        }
        let (cut, seen) = under_load(&lab, &proxies, || cut_power(&lab, &proxies));
        for (proxy, seen) in proxies.iter().zip(seen) {
            let failed: usize = seen.loads.iter().map(|load| load.failed.len()).sum();
            let last = seen.last_failure.unwrap_or(cut).saturating_duration_since(cut);
            println!("{}, power cut: {failed} failed, the last began {last:.2?} after it", proxy.name);
        }
    }
}
