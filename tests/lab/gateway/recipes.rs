//! Runs the recipes of the HTTPS guide.

use std::time::Instant;

use crate::support::docs::{LOAD_BALANCER_GUIDE, block_in, commands};
use crate::support::gateway::{HOST, URL, curl, wait_served};
use crate::support::harness::Lab;
use crate::support::images::copy_program;

const FLOATING: &str = "192.0.2.100";

#[test]
#[ignore = "needs keepalived"]
fn floating_address_survives_node_and_gateway_failures() {
    let (lab, dir) = (Lab::up("vrrp", 3), tempfile::tempdir().unwrap());
    lab.must(&format!(
        "service create --name shop --mode global -p {HOST}:80/https mesh/whoami:1"
    ));
    wait_served(&lab, 1..=3, URL);
    let config = dir.path().join("keepalived.conf");
    std::fs::write(
        &config,
        block_in(LOAD_BALANCER_GUIDE, "`/etc/keepalived/keepalived.conf`"),
    )
    .unwrap();
    // keepalived stays in the node's cgroup, so it ends with the node.
    let start = |node: &str| {
        let files = format!("-f $PWD/keepalived.conf -p $PWD/{node}.pid -r $PWD/{node}.vrrp");
        lab.shell(
            dir.path(),
            &format!("meshctl lab exec {node} -- keepalived --vrrp {files}"),
        )
        .ok();
    };
    let wait_for_owner = |owner: &str| {
        let script = format!(
            "meshctl lab exec {owner} -- ip -4 address | grep -F {FLOATING} &&
            meshctl lab exec client -- curl -fsk -m 1 --noproxy '*' --resolve {HOST}:443:{FLOATING} {URL}"
        );
        let began = Instant::now();
        lab.wait(&format!("{owner} to serve {FLOATING}"), || {
            (lab.shell("/", &script).code == 0).then_some(())
        });
        println!("{owner} served the address after {:?}", began.elapsed());
    };
    start("n3");
    wait_for_owner("n3");
    start("n2");
    lab.fault(&["crash", "n3"]);
    wait_for_owner("n2");
    start("n1");
    lab.must("node update --availability drain n2");
    wait_for_owner("n1");
    // A node does not take the address back from one with the same priority.
    lab.must("node update --availability active n2");
    lab.must("node update --availability drain n1");
    wait_for_owner("n2");
    lab.must("node update --availability active n1");
    lab.must("swarm update --gateway-constraint node.role==manager");
    wait_for_owner("n1");
}

#[test]
#[ignore = "needs Traefik"]
fn hosts_move_from_traefik_through_the_fallback() {
    let (lab, dir) = (Lab::up("leave", 2), tempfile::tempdir().unwrap());
    let run = |script: &str| lab.shell(dir.path(), script).ok();
    let block_after = |text: &str| block_in("docs/guides/own-proxy.md", text);
    let traefik = run("printf %s ${XDG_CACHE_HOME:-$HOME/.cache}/mesh/tools/traefik/bin/traefik");
    copy_program(&traefik, &dir.path().join("root"));
    run("tar -C root -c . | meshctl image import - traefik:3");
    let stack =
        block_after("`traefik.yaml`").replace("traefik:3", &format!("traefik:3\n    entrypoint: {traefik}"));
    std::fs::write(dir.path().join("traefik.yaml"), stack).unwrap();
    std::fs::write(dir.path().join("tls.yaml"), block_after("`tls.yaml`")).unwrap();
    run(block_after("create a self-signed one").trim_start_matches('$'));
    run("meshctl stack deploy --detach --resolve-image never -c traefik.yaml edge");
    let wait_for_issuer = |file: &str| {
        let root = dir.path().join(file).display().to_string();
        lab.wait(file, || {
            (curl(&lab, 2, "https://app.example.com/", &["-f", "--cacert", &root]).code == 0).then_some(())
        });
    };
    wait_for_issuer("cert.pem");
    let steps = commands("docs/migrating/traefik.md", Some("Move one host at a time"));
    run(&steps[0].1);
    lab.wait("the fallback", || {
        (lab.ctl(&["explain", "https://app.example.com/"]).code == 0).then_some(())
    });
    wait_for_issuer("cert.pem");
    run(&steps[1].1);
    run("meshctl certificate ca >mesh.pem");
    wait_for_issuer("mesh.pem");
}
