//! Tests `meshctl dashboard` in headless Chromium, as a user with the viewer role on another machine.
//!
//! `make test-full` installs the browser and runs these tests. They leave a screenshot of every page in
//! `target/screenshots`, in the light theme at 1,280 pixels and in the dark theme at 390 pixels.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Duration;

use mesh_tests::KillOnDrop;
use serde_json::json;
use tempfile::TempDir;

use crate::browser::Browser;
use crate::failover::StopOnDrop;
use crate::harness::{Lab, bin, build_dir};
use crate::ingress::on;
use crate::run::import_busybox;
use crate::stack::{RECIPES, Shop};
use crate::team::add_user;
use crate::traffic::{load, post};

/// JavaScript that lists the page's defects: elements that are cut off or overlap, and sections that show an error.
const FIND_DEFECTS: &str = r#"
    const all = (selector, parent = document) => [...parent.querySelectorAll(selector)];
    const defects = all(".region > .notice.failing").map((error) => error.textContent);
    for (const box of all("main *")) {
        if (box.scrollWidth > box.clientWidth + 1 && getComputedStyle(box).overflowX !== "visible" && !box.closest("svg, thead")) {
            defects.push(`${box.className} is cut off`);
        }
    }
    if (document.documentElement.scrollWidth > innerWidth) defects.push("the page is too wide");
    for (const graph of all(".graph svg")) {
        const frame = graph.getBoundingClientRect();
        const boxes = all("text", graph).map((text) => [text.textContent, text.getBoundingClientRect()]);
        boxes.forEach(([text, a], index) => {
            if (a.left < frame.left || a.right > frame.right || a.bottom > frame.bottom) defects.push(`${text} is cut off`);
            for (const [other, b] of boxes.slice(0, index)) {
                const overlaps = a.left < b.right && b.left < a.right && a.top + 2 < b.bottom && b.top + 2 < a.bottom;
                if (overlaps) defects.push(`${text} overlaps ${other}`);
            }
        });
    }
    return defects;
"#;

/// The `WebDriver` code of the Enter key.
const ENTER: char = '\u{e007}';

fn lab_with_tls() -> Lab {
    Lab::with_env("dash", &["--nodes", "3"], &[("MESHD_TLS_ADDR", "0.0.0.0")])
}

/// A browser that shows the dashboard of a user with the viewer role.
pub struct Viewer<'a> {
    lab: &'a Lab,
    browser: Browser<'a>,
    url: String,
    _server: KillOnDrop,
    _certificates: TempDir,
}

impl<'a> Viewer<'a> {
    pub fn start(lab: &'a Lab) -> Self {
        let dir = tempfile::tempdir().unwrap();
        add_user(lab, dir.path(), ("bob", "viewer"), 1, "meshctl");
        let mut command = Command::new(bin().join("meshctl"));
        command
            .args(["--context", "bob", "dashboard", "--no-open"])
            .env("DOCKER_CONFIG", dir.path().join("docker"));
        let mut server = KillOnDrop(lab.client(|| command.stdout(Stdio::piped()).spawn()).unwrap());
        let url = BufReader::new(server.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self { lab, browser: Browser::start(lab, dir.path()), url, _server: server, _certificates: dir }
    }

    /// Waits until the page has loaded and shows each of `texts`.
    #[track_caller]
    fn wait_for(&self, texts: &[&str]) {
        let mut shown = serde_json::Value::Null;
        let is_shown = || {
            let now = self.browser.run("return document.querySelector('main').textContent");
            let text = now.as_str().unwrap();
            let is_complete = !text.contains("Loading…") && texts.iter().all(|wanted| text.contains(wanted));
            if !is_complete && now != shown {
                println!("waiting for {texts:?} in: {text:.1500}");
                shown = now;
            }
            is_complete.then_some(())
        };
        self.lab.wait(&format!("the page to show {texts:?}"), is_shown);
    }

    /// Opens `page` at phone width and at desktop width. Each time, waits for `texts`, saves a screenshot as
    /// `<name>-<width>.png`, and asserts that `FIND_DEFECTS` finds nothing and that the browser console is empty.
    #[track_caller]
    pub fn check(&self, name: &str, page: &str, texts: &[&str]) {
        let dir = build_dir().ancestors().nth(2).unwrap().join("screenshots");
        std::fs::create_dir_all(&dir).unwrap();
        for (size, scheme) in [((390, 844), "dark"), ((1280, 800), "light")] {
            self.browser.emulate(size, scheme);
            self.browser.open(&format!("{}{page}", self.url));
            self.wait_for(texts);
            self.browser.screenshot(&dir.join(format!("{name}-{}.png", size.0)));
            assert_eq!(self.browser.run(FIND_DEFECTS), json!([]), "{name} at {size:?}");
            assert_eq!(self.browser.console(), json!([]), "{name} at {size:?}");
        }
    }

    /// Sets one of the page's filters, as a user would.
    fn filter(&self, name: &str, value: &str) {
        let field = format!("const field = document.querySelector('.filter[name={name}]')");
        self.browser
            .run(&format!("{field}; field.value = '{value}'; field.dispatchEvent(new Event('input'))"));
    }

    /// Returns the subject of the first problem on the page.
    pub fn first_problem_name(&self) -> String {
        let name = self.browser.run("return document.querySelector('.problem :is(a, strong)')?.textContent");
        name.as_str().unwrap_or_default().to_owned()
    }

    /// Returns the `href` of the first link in the dashboard's list of problems.
    fn first_problem(&self) -> String {
        let link = self.browser.run("return document.querySelector('.problems a').getAttribute('href')");
        link.as_str().unwrap().to_owned()
    }
}

#[test]
#[ignore = "needs Chromium"]
fn dashboard_shows_denied_traffic_canary_and_failed_node() {
    let shop = Shop::deployed(lab_with_tls(), RECIPES);
    let (lab, ended) = (&shop.lab, AtomicBool::new(false));
    let viewer = Viewer::start(lab);
    thread::scope(|scope| {
        let _guard = StopOnDrop(&ended);
        scope.spawn(|| shop.order(0, &ended));
        // The graph changes when the migration's edge leaves the map.
        lab.wait_up_to(Duration::from_mins(2), "the migration's edge to expire", || {
            thread::sleep(Duration::from_secs(1));
            (!lab.must("map").contains("shop_migrate")).then_some(())
        });
        viewer.check("shop", "", &["shop", "proxy", "worker", "192.0.2.200", "port 5432", "req/s"]);
        let positions = "return [...document.querySelectorAll('.graph .node g')].map((it) => it.getAttribute('transform'))";
        let before = viewer.browser.run(positions);
        thread::sleep(Duration::from_secs(5));
        assert!(
            before.as_array().unwrap().len() >= 7 && viewer.browser.run(positions) == before,
            "the layout moved"
        );

        viewer.browser.press(&format!("/shop_app{ENTER}"));
        viewer.wait_for(&["Recent logs", "shop_app.3"]);
        viewer.check(
            "service",
            "service?name=shop_app",
            &["shop_app.3", "shop_front", "web", "CPU", "Memory"],
        );

        lab.must("service update --allow-from-add app shop_cache");
        // Restart the workers so that they try to reconnect. Otherwise they would wait forever for replies on the
        // connections that the new rule blocks.
        lab.must("service update -q --force --update-parallelism 0 shop_worker");
        viewer.check("denied", "", &["shop_worker -> shop_cache:6379", "network policy denied"]);
        viewer.check("edge", &viewer.first_problem(), &["mesh.allow", "Fix: meshctl service update"]);
        viewer.check("flows", "flows", &["established", "shop_db.1"]);
        viewer.filter("show", "failures");
        viewer.filter("service", "shop_cache");
        viewer.wait_for(&["dropped", "mesh.allow"]);
        viewer.check("vips", "vips", &["shop_app", "*:8080/tcp"]);
        viewer.filter("text", "no such thing");
        viewer.wait_for(&["No VIP or published port matches"]);
        lab.must("service create -q --name site -p site.example.com:80/https mesh/whoami:1");
        viewer.check(
            "resources",
            "resources",
            &["shop 1", "shop_data", "site.example.com", "internal", "valid"],
        );

        lab.must("service update -d --update-canary 10% --update-canary-auto --env-add NEW=1 shop_app");
        viewer.check("update", "service?name=shop_app", &["1 of 3 tasks", "failed on the new version"]);

        lab.must(
            "service create -d --name import --mode replicated-job --restart-condition none shop/app:1 false",
        );
        lab.must("service create -q --name api --replicas 2 -p 8081:80 mesh/whoami:1");
        lab.must("service update -d --update-canary 50% --env-add WHOAMI_FAIL_PERCENT=100 api");
        scope.spawn(|| lab.client(|| load(&[on(1, 8081)], 10, &ended)));
        viewer.check("attention", "", &["the job has failed", "service api"]);
        viewer.check("canary", "service?name=api", &["failed in the last minute"]);
        assert_eq!(viewer.browser.run("return document.querySelector('.facts .badge.good')"), json!(null));
        viewer.check("job", "service?name=import", &["the job has failed"]);
    });
    lab.fault(&["crash", "n3"]);
    lab.wait_node_status(3, "down");
    viewer.check("failed-node", "", &["2/3", "n3"]);
    viewer.check(
        "nodes",
        "nodes",
        &["manager (leader)", "down", "Checked", "direct", "Encrypted", "CPU", "Memory", "Disk"],
    );
}

#[test]
#[ignore = "needs Chromium"]
fn dashboard_escapes_logs_and_renders_empty_and_large_clusters() {
    let lab = lab_with_tls();
    let viewer = Viewer::start(&lab);
    viewer.check("empty", "", &["No services yet"]);
    viewer.browser.press("t");
    assert_eq!(viewer.browser.run("return getComputedStyle(document.documentElement).colorScheme"), "dark");
    viewer.browser.run("localStorage.clear()");

    let html = "<img/src=x/onerror=document.title=1><script>document.title=1</script></div><h1>big</h1>";
    let script = format!("echo '{html}'; echo {}; exec /bin/sleep 600", "x".repeat(500));
    import_busybox(&lab, 1);
    lab.ctl(&["service", "create", "-q", "--name", "html", "busybox:latest", "/bin/sh", "-c", &script]).ok();
    viewer.check("html", "service?name=html", &[html]);
    assert_eq!(
        viewer.browser.run("return [document.title, document.querySelectorAll('h1').length]"),
        json!(["html · mesh", 1])
    );
    lab.must("service rm html");

    // The services of each stack form a binary tree: `api-N` calls `api-2N` and `api-2N+1`.
    let dir = tempfile::tempdir().unwrap();
    let stacks = [("billing", 10), ("catalog", 15), ("checkout", 10), ("platform", 40), ("search", 25)];
    for (number, (stack, size)) in stacks.into_iter().enumerate() {
        let mut file = "services:\n".to_owned();
        for service in 1..=size {
            let children =
                (2 * service..=size.min(2 * service + 1)).map(|child| format!("http://api-{child}/"));
            let upstream = children.collect::<Vec<_>>().join(",");
            let command = if upstream.is_empty() { String::new() } else { format!("--upstream={upstream}") };
            let port = if service == 1 { format!("'{}:80'", 8080 + number) } else { String::new() };
            writeln!(
                file,
                "  api-{service}: {{image: 'mesh/whoami:1', command: [{command:?}], ports: [{port}]}}"
            )
            .unwrap();
        }
        std::fs::write(dir.path().join("compose.yaml"), file.replace("[\"\"]", "[]")).unwrap();
        lab.shell(&dir, &format!("meshctl stack deploy -q --detach=false -c compose.yaml {stack}")).ok();
    }
    lab.wait_converged();
    for port in 8080..8085 {
        lab.client(|| post(on(1, port), "/", "")).unwrap();
    }
    viewer.check("hundred", "", &["Services100", "api-40"]);
    assert_eq!(viewer.browser.run("return document.querySelectorAll('.graph .label').length"), 100);
    viewer.browser.press("/search_api-25");
    assert_eq!(viewer.browser.run("return document.querySelectorAll('.stack:not([hidden])').length"), 1);
}

#[test]
#[ignore = "needs Chromium"]
fn dashboard_shows_requests_by_task_and_method() {
    let lab = lab_with_tls();
    lab.must("network create -d overlay net");
    let create = "service create -q --network net --name";
    lab.must(&format!("{create} api --replicas 3 --protocol 80/http --retry true mesh/whoami:1"));
    for (name, path) in [("web", ""), ("report", "status?code=503")] {
        lab.must(&format!("{create} {name} mesh/whoami:1 get -n 100000 --interval 200ms http://api/{path}"));
    }
    Viewer::start(&lab).check("requests", "service?name=api", &["api.3 task", "GET method", "retries: "]);
}
