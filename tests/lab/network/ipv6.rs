//! Tests IPv6 with the host's real servers and clients, which run in tasks, and the tools that show IPv6 addresses.

use std::fs;
use std::path::Path;
use std::process::Command;

use mesh_lab::site::SiteKind;
use mesh_tests::{KillOnDrop, find_program};
use tempfile::TempDir;

use crate::support::cli::Background;
use crate::support::harness::{CmdOutput, Lab};

const CLIENT: &str = "2001:db8::200";

/// Returns the flags that let a task run the host's programs, and see `dir` at its own path.
fn host_programs(dir: &TempDir) -> String {
    let system = ["/usr", "/bin", "/lib", "/lib64"]
        .map(Path::new)
        .into_iter()
        .filter(|it| it.exists());
    let mounts = system
        .chain([dir.path()])
        .map(|it| format!("--mount type=bind,src={0},dst={0},ro", it.display()));
    mounts.collect::<Vec<_>>().join(" ")
}

/// Runs a shell command on the lab's machine `name`.
fn on(lab: &Lab, name: &str, script: &str) -> CmdOutput {
    lab.lab(&["exec", name, "--", "sh", "-ec", script])
}

#[track_caller]
fn wait_for_output(lab: &Lab, command: &str, expected: &[&str]) {
    let words: Vec<_> = command.split(' ').collect();
    let mut last = String::new();
    let shows_all = || {
        let output = lab.ctl(&words);
        last = output.stdout + &output.stderr;
        println!("{command}: {last}");
        expected.iter().all(|text| last.contains(text)).then_some(())
    };
    lab.wait(&format!("`{command}` to show {expected:?}"), shows_all);
}

#[test]
#[ignore = "needs dnsmasq; run with `make test-full PARTS=ipv6`"]
fn sshd_and_dns_server_see_ipv6_client_at_every_node() {
    let (lab, dir) = (Lab::up("ipv6srv", 3), TempDir::new().unwrap());
    lab.wait_converged();
    on(&lab, "n3", "echo 1 | tee /proc/sys/net/ipv6/conf/*/disable_ipv6").ok();
    let (mounts, at) = (host_programs(&dir), dir.path().display());
    let [ssh, sshd, dnsmasq] =
        ["ssh", "sshd", "dnsmasq"].map(|name| fs::canonicalize(find_program(name).unwrap()).unwrap());
    // If `.ci/setup` has unpacked sshd, the program in PATH is a script in the root of the package.
    let root = sshd
        .ancestors()
        .find(|it| it.join("usr/sbin/sshd").exists())
        .unwrap()
        .display();
    let script = format!(
        "for key in host user; do ssh-keygen -q -t ed25519 -N '' -f $key; done
        cp -r {} {root}/usr/sbin/sshd {root}/usr/lib/openssh .
        printf '%s\\n' root:x:0:0::/:/bin/sh sshd:x:9:9::/:/bin/false >passwd
        create() {{ meshctl service create -q --no-healthcheck --user 0 --constraint node.hostname==n3 {mounts} \"$@\"; }}
        create --name ssh -p 2222:22 --mount type=bind,src={at}/passwd,dst=/etc/passwd \\
            --mount type=bind,src={at}/openssh,dst=/usr/lib/openssh --mount type=tmpfs,dst=/run/sshd,tmpfs-mode=755 \\
            --entrypoint {at}/sshd mesh/whoami:1 -De -f /dev/null -h {at}/host -o AuthorizedKeysFile={at}/user.pub -o StrictModes=no
        create --name dns -p 5353:53/udp -p 5353:53 --entrypoint {at}/dnsmasq mesh/whoami:1 --no-daemon --no-resolv \\
            --log-queries --txt-record=hello.test,world",
        dnsmasq.display(),
    );
    lab.shell(&dir, &script).ok();
    lab.wait_converged();
    for node in ["2001:db8::11", "2001:db8::12"] {
        let login = format!(
            "{} -p 2222 -i {at}/user -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null root@{node}",
            ssh.display()
        );
        assert!(
            on(&lab, "client", &format!("{login} 'echo $SSH_CLIENT'"))
                .ok()
                .starts_with(CLIENT)
        );
        for transport in ["+notcp", "+tcp"] {
            let answer = on(
                &lab,
                "client",
                &format!("dig +short +tries=1 {transport} -p 5353 @{node} hello.test TXT"),
            );
            assert_eq!(answer.ok().trim(), "\"world\"");
        }
    }
    wait_for_output(
        &lab,
        "service logs ssh",
        &[&format!("Accepted publickey for root from {CLIENT}")],
    );
    wait_for_output(&lab, "service logs dns", &[&format!("hello.test from {CLIENT}")]);
}

#[test]
fn tools_show_ipv6_addresses_and_server_on_ipv4_is_translated() {
    let lab = Lab::with_managers("ipv6cli", 2, 2);
    let create = "service create -q --constraint node.hostname==n2";
    lab.must(&format!(
        "{create} --name web -p 8080:80 -p 8080:80/udp --label com.docker.stack.namespace=shop mesh/whoami:1"
    ));
    lab.must(&format!(
        "{create} --name old -p 8081:80 mesh/whoami:1 --ipv4-only"
    ));
    lab.must(&format!(
        "{create} --name local -p 8082:80 --label mesh.loopback-ports=8082 mesh/whoami:1"
    ));
    lab.must(&format!(
        "{create} --name direct -p mode=host,published=8083,target=80 mesh/whoami:1"
    ));
    lab.wait_converged();
    let get = |node: u8, port: u16| {
        on(
            &lab,
            "client",
            &format!("curl -sS -m 5 --noproxy '*' 'http://[2001:db8::1{node}]:{port}'"),
        )
    };
    let is_refused = |node, port| get(node, port).code == 7;
    for (node, port) in [(1, 8080), (2, 8080), (2, 8083)] {
        assert!(get(node, port).ok().contains(&format!("client=[{CLIENT}]:")));
    }
    assert!(is_refused(1, 8081) && is_refused(1, 8082) && is_refused(2, 8082) && is_refused(1, 8083));
    wait_for_output(
        &lab,
        &format!("flow ls --since 1m --filter address={CLIENT}"),
        &[CLIENT, "[2001:db8::11]:8080"],
    );
    let capture = Background::start(&lab, &["capture", "web.1", "--text", "--port", "80"]);
    lab.wait("the capture to start", || capture.output_containing("Capturing"));
    lab.client(|| std::net::UdpSocket::bind("[::]:0")?.send_to(&[0; 2000], "[2001:db8::11]:8080"))
        .unwrap();
    lab.wait("the first fragment", || {
        capture.output_containing(&format!("in  udp [{CLIENT}]"))
    });
    wait_for_output(&lab, "vip ls", &["2001:db8::11"]);
    lab.wait("n1 to report its IPv6 address to the leader", || {
        (lab.ctl(&["explain", CLIENT, "[2001:db8::11]:8080"]).code == 0).then_some(())
    });
    wait_for_output(
        &lab,
        &format!("explain {CLIENT} old:8081"),
        &["listens only on IPv4"],
    );
    wait_for_output(&lab, "doctor", &["old", "listens only on IPv4"]);

    lab.must("service update -q --label-add mesh.translate-ipv6=on old");
    lab.wait_converged();
    assert!(get(1, 8081).ok().contains("client=25"));
    lab.must(&format!("explain {CLIENT} old:8081"));
    assert!(!lab.ctl(&["doctor"]).stdout.contains("only on IPv4"));

    for (rule, is_allowed) in [("0.0.0.0/0", false), ("[2001:db8::/64]:80", true)] {
        lab.must(&format!("service update -q --allow-client-add {rule} old"));
        lab.wait_converged();
        let reached = on(
            &lab,
            "client",
            "curl -sS -m 1 --noproxy '*' 'http://[2001:db8::11]:8081'",
        )
        .code
            == 0;
        assert_eq!(
            [reached, lab.ctl(&["explain", CLIENT, "old:8081"]).code == 0],
            [is_allowed; 2],
            "{rule}"
        );
    }

    lab.must("service update -q --label-add mesh.allow=none direct");
    lab.wait_converged();
    let from_node = on(
        &lab,
        "n1",
        "curl -sS -m 1 --noproxy '*' 'http://[2001:db8::12]:8083'",
    );
    assert_eq!([from_node.code, get(2, 8083).code], [7, 0]);

    let task = lab.running("web").remove(0);
    let _server = lab.client(|| std::net::TcpListener::bind("[::]:9000").unwrap());
    lab.inside_task(2, &task.id, || {
        std::net::TcpStream::connect((CLIENT, 9000)).unwrap()
    });
    wait_for_output(&lab, "map", &[CLIENT]);
    wait_for_output(
        &lab,
        &format!("explain web [{CLIENT}]:9000"),
        &["no rule of web applies"],
    );

    lab.must("swarm update --ipv6 off");
    lab.wait_converged();
    assert!(is_refused(1, 8080) && is_refused(2, 8083));
    wait_for_output(&lab, &format!("explain {CLIENT} web:8080"), &["IPv6 is off"]);
}

#[test]
#[ignore = "needs Node.js; run with `make test-full PARTS=ipv6`"]
fn programs_on_ipv6_only_node_reach_server_by_name() {
    let (lab, dir) = (
        Lab::with_sites("ipv6out", &[SiteKind::Ipv6]),
        TempDir::new().unwrap(),
    );
    let serve = |program: &str, arguments: &str| {
        let mut command = Command::new(find_program(program).unwrap());
        KillOnDrop(lab.client(|| {
            command
                .args(arguments.split(' '))
                .current_dir(&dir)
                .spawn()
                .unwrap()
        }))
    };
    fs::write(dir.path().join("index.html"), "hello").unwrap();
    let records = format!(
        "--host-record=six.test,{CLIENT} --host-record=both.test,192.0.2.200,{CLIENT} --host-record=other.test,2001:db8::11"
    );
    let _servers = [
        serve(
            "dnsmasq",
            &format!("--no-daemon --no-resolv --no-hosts --local=/test/ {records}"),
        ),
        serve("python3", "-m http.server --bind :: 8000"),
    ];
    fs::write(lab.disk(2).join("resolv.conf"), format!("nameserver {CLIENT}\n")).unwrap();
    let create = format!(
        "service create -q --name app --constraint node.hostname==n2 {} --label com.docker.stack.namespace=shop",
        host_programs(&dir)
    );
    lab.must(&format!(
        "{create} --no-healthcheck --entrypoint sleep mesh/whoami:1 infinity"
    ));
    let run = |script: &str| lab.ctl(&["exec", "app.1", "timeout", "4", "sh", "-c", script]);
    lab.wait("the resolver", || {
        (run("curl -fsS six.test:8000").code == 0).then_some(())
    });
    for rule in ["", "*.test:8000"] {
        if !rule.is_empty() {
            lab.must(&format!("service update -q --allow-egress-add {rule} app"));
            lab.wait_converged();
        }
        for host in ["six.test", "both.test"] {
            for program in [
                format!("curl -fsS {host}:8000"),
                format!(
                    "/usr/bin/python3 -c \"import urllib.request as u; print(u.urlopen('http://{host}:8000').read().decode())\""
                ),
                format!("node -e \"fetch('http://{host}:8000').then(it => it.text()).then(console.log)\""),
            ] {
                assert_eq!(run(&program).ok().trim(), "hello", "{program}");
            }
            wait_for_output(
                &lab,
                &format!("explain app {host}:8000"),
                &[&format!("to {CLIENT}")],
            );
        }
        assert_eq!(run("curl 192.0.2.200:8000").code, 7, "IPv4 should fail at once");
    }
    assert_eq!(
        run("curl other.test:8000").code,
        7,
        "a name should not permit a node's address"
    );
    wait_for_output(&lab, "map", &["six.test"]);
}
