//! Tests automatic canary analysis with a matrix of real proxies and of good and bad releases of a Node.js server.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::docs;
use crate::support::harness::{Lab, meshctl_stdin};
use crate::support::images::import_program;
use crate::support::nodes::on;
use crate::support::threads::StopOnDrop;
use crate::support::tools::traefik;
use crate::support::traffic::{get, paced};

const RELEASES: [&str; 5] = ["good", "errors", "missing", "hanging", "slow"];
/// Number of requests per second to each service.
const RATE: u32 = 48;
const VERDICT_TIMEOUT: Duration = Duration::from_mins(7);

/// A server whose behaviour depends on `MODE`, which is unset in the old version.
const SERVER: &str = "
    let count = 0;
    const mode = process.env.MODE;
    require('http').createServer((request, response) => {
        if (request.url == '/health') return response.end();
        if (mode == 'hanging' && count++ % 2) return;
        response.statusCode = mode == 'missing' ? 404 : mode == 'errors' && count++ % 5 == 2 ? 500 : 200;
        setTimeout(() => response.end(mode ? 'version=new' : 'version=old'), mode == 'slow' ? 100 : 10);
    }).listen(3000);";

/// Time for which [`Cell::watch`] counts responses.
const WATCH_PERIOD: Duration = Duration::from_secs(3);

/// Time between two requests for the status of an update.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the configuration file and the command of a `proxy` for `service`. Only nginx needs a setting for keep-alive.
fn proxy_setup(proxy: &str, service: &str) -> (String, String) {
    match proxy {
        "nginx" => (
            format!(
                "daemon off; events {{}} http {{ upstream up {{ server {service}:3000; keepalive 16; }} server {{ \
                 location / {{ proxy_pass http://up; proxy_http_version 1.1; proxy_set_header Connection ''; }} }} }}"
            ),
            "shop/nginx:1 nginx -c /config.yml".to_owned(),
        ),
        "caddy" => (
            format!(":80\nreverse_proxy {service}:3000\n"),
            format!(
                "test/caddy:1 {} run --adapter caddyfile --config /config.yml",
                mesh_tests::find_program("caddy").expect("caddy should be in PATH")
            ),
        ),
        _ => (
            format!(
                "http: {{routers: {{up: {{rule: 'PathPrefix(`/`)', service: up}}}}, \
                 services: {{up: {{loadBalancer: {{servers: [{{url: 'http://{service}:3000'}}]}}}}}}}}"
            ),
            format!(
                "test/traefik:1 {} --global.checkNewVersion=false --providers.file.filename=/config.yml",
                traefik()
            ),
        ),
    }
}

/// One service, which is named after its release, and its clients' observations.
struct Cell<'a> {
    lab: &'a Lab,
    release: &'a str,
    proxy: Option<&'a str>,
    port: u16,
    /// The numbers of responses from the old version, responses from the new version, and other results.
    seen: [AtomicUsize; 3],
}

impl Cell<'_> {
    fn start(&self) {
        let Self {
            lab,
            release,
            proxy,
            port,
            ..
        } = self;
        let create = "service create -q --network net --label mesh.drain=1s --update-order start-first";
        let publish = if proxy.is_none() {
            format!("-p {port}:3000")
        } else {
            String::new()
        };
        let server = format!(
            "{create} --name {release} {publish} --replicas 2 --init --health-http 3000/health --health-interval 1s \
             --health-start-period 1m --update-canary 25% --update-canary-auto shop/app:1 node -e"
        );
        lab.ctl(&server.split_whitespace().chain([SERVER]).collect::<Vec<_>>())
            .ok();
        if let Some((config, command)) = proxy.map(|proxy| proxy_setup(proxy, release)) {
            meshctl_stdin(&lab.socket(1), &["config", "create", release, "-"], &config).ok();
            lab.must(&format!(
                "{create} --name {release}-proxy -p {port}:80 --config source={release},target=/config.yml {command}"
            ));
        }
        lab.wait("the first response", || {
            lab.client(|| get(on(1, *port), "/")).ok()
        });
    }

    fn request(&self) {
        let text = get(on(1, self.port), "/").unwrap_or_else(|error| error.to_string());
        let kind = ["version=old", "version=new"]
            .iter()
            .position(|version| text.contains(version));
        self.seen[kind.unwrap_or(2)].fetch_add(1, Relaxed);
    }

    /// Returns the counts in `seen` for the next [`WATCH_PERIOD`].
    fn watch(&self) -> [usize; 3] {
        let before = self.seen.each_ref().map(|count| count.load(Relaxed));
        thread::sleep(WATCH_PERIOD);
        [0, 1, 2].map(|kind| self.seen[kind].load(Relaxed) - before[kind])
    }

    fn wait_status(&self, is_wanted: impl Fn(&str, &Value) -> bool) -> Value {
        self.lab
            .wait_up_to(VERDICT_TIMEOUT, &format!("a verdict on {}", self.release), || {
                thread::sleep(POLL_INTERVAL);
                let status = self.lab.cluster(&format!("/services/{}", self.release))["UpdateStatus"].take();
                let state = status["State"].as_str()?;
                (state.ends_with("completed") || is_wanted(state, &status)).then_some(status)
            })
    }

    fn check_release(&self) {
        let Self { lab, release, .. } = self;
        self.watch();
        let begun = Instant::now();
        lab.must(&format!("service update -d --env-add MODE={release} {release}"));
        let mut status = self.wait_status(|state, _| state == "paused");
        if self.seen[1].load(Relaxed) == 0 {
            let analysis = status["CanaryAnalysis"].as_str().unwrap();
            println!("{release}, without requests: {analysis}");
            assert!(
                status["State"] == "paused" && analysis.contains("do not reconnect"),
                "{status}"
            );
        }
        status = self.wait_status(|state, status| {
            let is_withdrawn = status["CanaryWithdrawn"] == true;
            // Follow the advice for callers that do not reconnect.
            if state == "paused" && !is_withdrawn && self.proxy.is_some() && self.watch()[1] == 0 {
                lab.must(&format!("service update -q --force {release}-proxy"));
            }
            state == "paused" && is_withdrawn
        });
        let (state, total) = (&status["State"], self.seen[1].load(Relaxed));
        println!(
            "{release}: {state} after {:?} and {total} responses; {}",
            begun.elapsed(),
            status["CanaryAnalysis"]
        );
        if *release == "good" {
            assert!(state == "completed", "{status}");
        } else {
            assert!(*release != "errors" || state == "rollback_completed", "{status}");
            self.watch();
            let [old, new, other] = self.watch();
            assert!(
                state != "completed" && old != 0 && new + other == 0,
                "{release}: {old}, {new}, {other}: {status}"
            );
        }
    }
}

/// Checks all releases at the same time, each with its own `proxy` and number of `clients`.
fn check_releases(proxy: Option<&str>, clients: u32) {
    println!("{proxy:?} with {clients} clients");
    let lab = &Lab::native("matrix");
    lab.shell(docs::REPOSITORY, "docs/examples/stack/images").ok();
    match proxy {
        Some("caddy") => {
            let caddy = mesh_tests::find_program("caddy").expect("caddy should be in PATH");
            import_program(lab, "caddy", &caddy, "");
        }
        Some("traefik") => import_program(lab, "traefik", &traefik(), ""),
        _ => {}
    }
    lab.must("network create -d overlay net");
    let check = |cell: Cell| {
        cell.start();
        let stop = AtomicBool::new(false);
        let send = |_| {
            cell.request();
            Ok(Duration::ZERO)
        };
        thread::scope(|scope| {
            let _guard = StopOnDrop(&stop);
            for _ in 0..clients {
                scope.spawn(|| lab.client(|| paced(RATE / clients, &stop, send)));
            }
            cell.check_release();
        });
    };
    thread::scope(|scope| {
        for (release, port) in RELEASES.into_iter().zip(8080..) {
            scope.spawn(move || {
                check(Cell {
                    lab,
                    release,
                    proxy,
                    port,
                    seen: Default::default(),
                });
            });
        }
    });
}

#[test]
#[ignore = "takes minutes"]
fn releases_are_judged_on_short_connections() {
    check_releases(None, 1);
    check_releases(None, 8);
}

#[test]
#[ignore = "takes minutes"]
fn releases_are_judged_behind_nginx() {
    check_releases(Some("nginx"), 1);
    check_releases(Some("nginx"), 8);
}

#[test]
#[ignore = "takes minutes"]
fn releases_are_judged_behind_caddy() {
    check_releases(Some("caddy"), 1);
    check_releases(Some("caddy"), 8);
}

#[test]
#[ignore = "takes minutes"]
fn releases_are_judged_behind_traefik() {
    check_releases(Some("traefik"), 1);
    check_releases(Some("traefik"), 8);
}
