//! Tests the path of a route and its options from the command line and a Compose file to the gateway.

use crate::support::docs::block_in;
use crate::support::gateway::{URL, curl, wait_served};
use crate::support::harness::Lab;

const GUIDE: &str = "docs/guides/https.md";

/// Returns the first code block of the guide after `text`.
fn block_after(text: &str) -> String {
    block_in(GUIDE, text)
}

#[test]
fn route_options_reach_the_gateway() {
    let (lab, dir) = (Lab::up("routes", 2), tempfile::tempdir().unwrap());
    let run = |script: &str| lab.shell(dir.path(), &format!("exec 2>&1\n{script}"));
    let expect = |script: &str, code: i32, text: &str| {
        let output = run(script);
        assert!(
            output.code == code && output.stdout.contains(text),
            "{script}: {output:?}"
        );
    };
    let expect_status = |user: &str, status: &str| {
        let options = ["-u", user, "-o", "/dev/null", "-w", "%{http_code}"];
        lab.wait(&format!("status {status} for {user}"), || {
            (curl(&lab, 2, &format!("{URL}admin"), &options).stdout == status).then_some(())
        });
    };
    std::fs::write(dir.path().join("shop.yaml"), block_after("`shop.yaml`")).unwrap();
    let deploy = "meshctl stack deploy --detach -c shop.yaml shop";
    expect(
        &format!("echo me:one >admins.htpasswd; {deploy}"),
        1,
        "line 1 is not USER:HASH",
    );
    expect(
        &format!("htpasswd -nbB me one >admins.htpasswd; {deploy}"),
        0,
        "keys of all HTTPS routes: n1, n2",
    );
    wait_served(&lab, [1, 2], URL);
    expect_status("me:one", "200");
    expect_status("me:two", "401");
    let moved = curl(&lab, 1, "https://www.shop.example.com/a?b", &["-i"]).ok();
    assert!(
        moved.contains(&format!("location: {URL}a?b")) && moved.contains("max-age=31536000"),
        "{moved}"
    );

    expect(
        &format!("htpasswd -nbB me two >admins.htpasswd; {deploy}"),
        0,
        "no task is replaced",
    );
    expect_status("me:two", "200");
    expect(deploy, 0, "is up to date");
    expect(
        "echo me:bad | meshctl secret rotate -d shop_admins -",
        1,
        "nothing was changed, because of service shop_web",
    );
    expect(
        "htpasswd -nbB me three | meshctl secret rotate -d shop_admins -",
        0,
        "updating shop_web",
    );
    expect_status("me:three", "200");
    expect(
        "meshctl service rollback -d shop_web",
        0,
        "the rollback keeps mesh.route.basic-auth",
    );
    expect("meshctl secret rm shop_admins.v3", 1, "shop_web");
    expect_status("me:two", "401");

    let create = "meshctl service create -d --name other";
    expect(
        &format!("{create} -p shop.example.com:80/http mesh/whoami:1"),
        1,
        "in use by service shop_web",
    );
    expect(
        &format!("{create} -p 443:80 mesh/whoami:1"),
        1,
        "which the gateway needs",
    );
    expect("meshctl service ls", 0, "shop.example.com/admin->80/https");
    lab.wait("the route to be configured", || {
        let rows = run("meshctl route ls --format '{{.Route}} {{.Backends}} {{.Options}} {{.Status}}'").ok();
        rows.contains("shop.example.com/admin 2 basic-auth,clients,hsts,compress configured")
            .then_some(())
    });
    expect(
        &format!("meshctl explain {URL}admin"),
        0,
        "every backend listens on port 80",
    );
    expect(
        &format!("meshctl explain 198.51.100.1 {URL}%61dmin"),
        1,
        "does not allow 198.51.100.1",
    );
    expect(
        "meshctl explain https://other.example.com/",
        1,
        "no route matches",
    );
    run("meshctl service update -d --publish-add shop.example.com/api:81/https shop_web").ok();
    expect(
        "meshctl service update -d --publish-add alias.test:80/https shop_web",
        0,
        "the same paths as shop.example.com/admin, but without",
    );
    lab.wait_converged();
    expect(
        &format!("meshctl explain {URL}api"),
        1,
        "does not listen on port 81",
    );

    run(&format!(
        "{create} --replicas 0 -p auth.test:82/http mesh/whoami:1"
    ))
    .ok();
    run("meshctl service update -d --label-add mesh.route.forward-auth=http:///other:82/ shop_web").ok();
    let wait_for =
        |script: &str, text: &str| lab.wait(text, || run(script).stdout.contains(text).then_some(()));
    wait_for("meshctl route ls", "no authentication backend");
    run("meshctl service scale -d other=1").ok();
    wait_for(&format!("meshctl explain {URL}"), "does not listen on port 82");

    let constrain = "meshctl swarm update --gateway-constraint";
    expect(
        &format!("{constrain} node.labels.edge==true"),
        1,
        "no node matches",
    );
    run(&format!(
        "meshctl node update --label-add edge=true n1 && {constrain} node.labels.edge==true"
    ))
    .ok();
    expect(
        "meshctl node update --label-rm edge n1; meshctl route ls",
        0,
        "no node matches",
    );
    expect("meshctl doctor", 1, "no node matches");
    run(&format!("{constrain} ''")).ok();
    lab.fault(&["kill", "n2"]);
    wait_for("meshctl route ls", "n2: its meshd is not connected");
}
