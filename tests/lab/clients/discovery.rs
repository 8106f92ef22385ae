//! Tests the discovery socket from unprivileged tasks. Traefik and Prometheus are tested only in `make test-full`.

use std::process::Command;

use crate::support::harness::{CmdOutput, Lab, bin};
use crate::support::images::import_program;
use crate::support::nodes::on;
use crate::support::tools::traefik;
use crate::support::traffic::whoami;

const HOST: &str = "unix:///discovery/meshd.sock";

/// Starts `program` as the service `name`, which mounts the discovery socket and does not run as root.
fn start_client(lab: &Lab, name: &str, (program, arguments): (&str, &str), options: &str, config: &str) {
    import_program(lab, name, program, config);
    lab.must(&format!(
        "service create -q --name {name} --network app --user 65534 --restart-condition none {options} \
         --mount type=bind,source=/run/mesh/discovery,target=/discovery,readonly test/{name}:1 {program} {arguments}"
    ));
}

fn lab_with_web(name: &str) -> Lab {
    let lab = Lab::native(name);
    lab.must("network create -d overlay app");
    lab.must(
        "service create -q --name web --network app -e PASSWORD=hunter2 --label traefik.enable=true \
         --label traefik.http.routers.web.rule=PathPrefix(`/`) \
         --label traefik.http.services.web.loadbalancer.server.port=80 mesh/whoami:1",
    );
    lab
}

#[test]
fn task_keeps_discovery_socket_across_daemon_restart() {
    let (lab, meshctl) = (
        lab_with_web("discover"),
        bin().join("meshctl").display().to_string(),
    );
    // This command keeps the task running, because it waits for input on the terminal.
    start_client(&lab, "client", (&meshctl, "secret create unused -"), "--tty", "");
    let task = &lab.running("client")[0].id;
    let run = |line: &str| lab.shell("/", &format!("meshctl exec {task} {meshctl} -H {HOST} {line}"));
    assert!(run("service inspect web").ok().contains("PASSWORD=<redacted>"));
    assert!(
        run("service rm web")
            .stderr
            .contains("not available on the discovery socket")
    );
    lab.fault(&["kill", "n1"]);
    lab.fault(&["start", "n1"]);
    lab.wait("the task to list services", || {
        run("service ls").stdout.contains("web").then_some(())
    });
}

#[test]
#[ignore = "needs Traefik and Prometheus"]
fn traefik_and_prometheus_discover_services() {
    let lab = lab_with_web("scrape");

    let config = format!(
        "global: {{checkNewVersion: false}}\nentryPoints: {{web: {{address: ':8000'}}}}\n\
         providers: {{swarm: {{endpoint: '{HOST}', exposedByDefault: false, refreshSeconds: 1}}}}\n"
    );
    start_client(
        &lab,
        "traefik",
        (&traefik(), "--configFile=/config.yml"),
        "-p 8081:8000",
        &config,
    );
    let job = |role: &str| {
        format!(
            "- {{job_name: {role}, dockerswarm_sd_configs: [{{host: '{HOST}', role: {role}, refresh_interval: 1s}}]}}\n"
        )
    };
    let config = format!(
        "scrape_configs:\n{}",
        ["tasks", "services", "nodes"].map(job).concat()
    );
    let program = mesh_tests::find_program("prometheus").expect("prometheus should be in PATH");
    let prometheus = (
        program.as_str(),
        "--config.file=/config.yml --storage.tsdb.path=/dev/shm/data",
    );
    start_client(&lab, "prometheus", prometheus, "-p 9090:9090", &config);

    lab.must("service scale web=2");
    for task in lab.running("web") {
        lab.wait("Traefik to route to the task", || {
            lab.client(|| whoami(on(1, 8081)))
                .ok()
                .filter(|answer| answer["task"] == task.id)
        });
        let labels = [
            ("task_id", task.id.as_str()),
            ("service_name", "web"),
            ("node_hostname", "n1"),
        ];
        let wanted = labels.map(|(label, value)| format!("\"__meta_dockerswarm_{label}\":\"{value}\""));
        let pools = ["tasks", "services", "nodes"].map(|role| format!("\"scrapePool\":\"{role}\""));
        lab.wait("Prometheus to discover the task", || {
            let url = format!("http://{}/api/v1/targets", on(1, 9090));
            let curl = || {
                Command::new("curl")
                    .args(["-s", "--noproxy", "*", "-m", "5", &url])
                    .output()
                    .unwrap()
            };
            let targets = CmdOutput::from(lab.client(curl)).stdout;
            wanted
                .iter()
                .chain(&pools)
                .all(|text| targets.contains(text))
                .then_some(())
        });
    }
}
