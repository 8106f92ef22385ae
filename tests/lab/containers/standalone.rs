//! Tests standalone containers, started with `meshctl run` and `docker run`.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::harness::{CmdOutput, Lab, bin, in_docker, use_native_runtime};
use crate::support::images::import_busybox;
use crate::support::terminal;

/// A shell command that runs until the container receives `SIGTERM`, and then exits with 42.
const UNTIL_TERM: &str = "trap 'exit 42' TERM; echo ready; while :; do sleep 1 & wait; done";

/// A command-line client (`meshctl` or `docker`) that is connected to one node of the test cluster.
struct Client<'a> {
    lab: &'a Lab,
    program: PathBuf,
    node: u8,
}

impl<'a> Client<'a> {
    fn meshctl(lab: &'a Lab, node: u8) -> Self {
        Self {
            lab,
            program: bin().join("meshctl"),
            node,
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("-H")
            .arg(format!("unix://{}", self.lab.socket(self.node).display()));
        command.args(line.split_whitespace());
        command
    }

    fn run(&self, line: &str) -> CmdOutput {
        self.command(line).output().unwrap().into()
    }

    /// Returns the command that runs `script` in a new container.
    fn shell(&self, options: &str, script: &str) -> Command {
        let mut command = self.command(&format!("run {options} busybox sh -c"));
        command.arg(script);
        command
    }

    fn script(&self, options: &str, script: &str) -> CmdOutput {
        self.shell(options, script).output().unwrap().into()
    }

    /// Starts a foreground container that runs the shell script [`UNTIL_TERM`]. Returns once the script has installed
    /// its `SIGTERM` handler.
    fn spawn(&self, options: &str) -> Child {
        let mut child = self
            .shell(options, UNTIL_TERM)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert_eq!(line, "ready\n");
        child
    }

    fn names(&self) -> String {
        self.run("ps -a --format {{.Names}}").ok()
    }
}

#[test]
fn standalone_containers_behave_as_in_docker() {
    let lab = Lab::up("run-own", 1);
    import_busybox(&lab, 1);
    check_run(&Client::meshctl(&lab, 1));
    check_run(&Client {
        lab: &lab,
        program: "docker".into(),
        node: 1,
    });
}

/// Runs the assertions in [`check_run`] with the Docker CLI against a real Docker Engine, to confirm that they match
/// Docker's behaviour. In this test, meshd merely forwards the requests to the engine.
#[test]
#[ignore = "slow"]
fn assertions_about_docker_run_also_pass_against_real_docker_engine() {
    in_docker(|| {
        let lab = Lab::up("run-eng", 1);
        import_busybox(&lab, 1);
        check_run(&Client {
            lab: &lab,
            program: "docker".into(),
            node: 1,
        });
    });
}

#[test]
fn exec_start_sets_terminal_size() {
    let lab = Lab::native("execsize");
    import_busybox(&lab, 1);
    lab.must("run -d --network none --name idle busybox sleep 600");
    let post = |path: &str, body: &str| {
        let mut curl = Command::new("curl");
        curl.arg("--unix-socket").arg(lab.socket(1));
        curl.args(["-fsS", "--json", body, &format!("http://localhost{path}")]);
        CmdOutput::from(curl.output().unwrap()).ok()
    };
    let command = r#"{"Tty": true, "Cmd": ["sh", "-c", "until stty size 2>&-; do sleep 0.1; done"]}"#;
    let created: serde_json::Value = serde_json::from_str(&post("/containers/idle/exec", command)).unwrap();
    let start = format!("/exec/{}/start", created["Id"].as_str().unwrap());
    assert_eq!(
        post(&start, r#"{"Tty": true, "ConsoleSize": [33, 111]}"#).trim(),
        "33 111"
    );
}

fn check_run(client: &Client) {
    let (keep, remove) = ("--network none", "--network none --rm");
    let ran = client.script(
        &format!("{remove} -e TEXT={{{{.Literal}}}}"),
        "echo $TEXT; echo -n err >&2; exit 7",
    );
    assert_eq!(
        (ran.code, &*ran.stdout, &*ran.stderr),
        (7, "{{.Literal}}\n", "err")
    );
    let piped = terminal::run(
        client.shell(&format!("{remove} -i"), "cat; echo end"),
        Some("a\nb\n"),
    );
    assert_eq!(
        (piped.code, piped.lines.join(" ")),
        (Some(0), "a b end".to_owned())
    );
    let script = "read line; until [ \"$(stty size 2>&-)\" = '200 1000' ]; do sleep 0.1; done; echo $line $(tty); exit 3";
    let typed = terminal::run_typed(client.shell(&format!("{remove} -it"), script), "typed\n");
    assert_eq!(
        (typed.code, typed.lines.last().unwrap().as_str()),
        (Some(3), "typed /dev/pts/0")
    );
    for (command, status) in [("missing", 127), ("/etc/hosts", 126)] {
        let ran = client.run(&format!("run {remove} busybox {command}"));
        assert_eq!(ran.code, status, "{ran:?}");
    }
    let mut attached = client.spawn(remove);
    kill(Pid::from_raw(attached.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    let status = client
        .lab
        .wait("the signal to end the container", || attached.try_wait().unwrap());
    assert_eq!(status.code(), Some(42));
    assert_eq!(client.names(), "");

    let mut killed = client.spawn(&format!("{remove} --name orphan"));
    killed.kill().unwrap();
    killed.wait().unwrap();
    client.run("kill orphan").ok();
    client
        .lab
        .wait("the --rm container of the killed client to be removed", || {
            client.names().is_empty().then_some(())
        });

    let data = client.lab.disk(1).join("created-on-demand");
    let options = format!("{keep} -d --name db -v {}:/data", data.display());
    let id = client
        .script(&options, &format!("echo stored >/data/file; {UNTIL_TERM}"))
        .ok();
    client.lab.wait("the container's output", || {
        (client.run("logs db").ok() == "ready\n").then_some(())
    });
    assert_eq!(client.run("ps -q --no-trunc").ok(), id);
    assert_eq!(client.run("exec db cat /data/file").ok(), "stored\n");
    let duplicate = client.script(&options, "true");
    assert!(
        duplicate.code == 125 && duplicate.stderr.contains("already in use"),
        "{duplicate:?}"
    );
    assert_eq!(client.run("rm db").code, 1);
    client.run("stop db").ok();
    assert_eq!(
        client
            .run("inspect -f {{.State.Status}}/{{.State.ExitCode}} db")
            .ok(),
        "exited/42\n"
    );
    assert_eq!(
        (client.run("wait db").ok(), client.run("logs db").ok()),
        ("42\n".into(), "ready\n".into())
    );
    client.run(&format!("rm {}", &id[..12])).ok();
    assert_eq!(client.names(), "");
}

#[test]
#[ignore = "slow"]
fn standalone_containers_join_networks_and_survive_meshd_restart() {
    // `docker_runtime.rs` tests the networking of standalone containers on the Docker runtime.
    use_native_runtime();
    let lab = Lab::up("run-net", 2);
    let (manager, worker) = (Client::meshctl(&lab, 1), Client::meshctl(&lab, 2));
    import_busybox(&lab, 2);
    lab.must("network create -d overlay --attachable app");
    lab.must("network create -d overlay closed");
    lab.must("service create --name web --network app --constraint node.role==manager mesh/whoami:1");
    for (network, error) in [
        ("closed", "not manually attachable"),
        ("missing", "network missing not found"),
    ] {
        let ran = worker.script(&format!("--network {network}"), "true");
        assert!(ran.code == 125 && ran.stderr.contains(error), "{ran:?}");
    }
    let fetch = || worker.run("run --rm --network app mesh/whoami:1 get http://web/");
    let response = lab.wait("a response from the service", || {
        Some(fetch()).filter(|ran| ran.code == 0)
    });
    assert!(response.stdout.contains("service=web"), "{response:?}");

    // Remove a container that publishes port 8080. A new container must be able to publish that port immediately.
    worker.run("run -d --name first -p 8080:80 mesh/whoami:1").ok();
    worker.run("rm -f first").ok();
    worker
        .run("run -d --name server --network app -p 8080:80 mesh/whoami:1")
        .ok();
    worker.script("-d --name local", UNTIL_TERM).ok();
    let mut interrupted = worker.spawn("--rm --name temporary --network app");
    let pid = worker.run("inspect -f {{.State.Pid}} temporary").ok();
    lab.fault(&["kill", "n2"]);
    assert_eq!(interrupted.wait().unwrap().code(), Some(125));
    kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    lab.fault(&["start", "n2"]);
    lab.wait("the --rm container to be removed", || {
        (!worker.names().contains("temporary")).then_some(())
    });
    lab.wait_converged();

    let resolves = || manager.run("exec web.1 whoami get http://server/").code == 0;
    lab.wait("a response from the container by its name", || {
        resolves().then_some(())
    });
    // Check that a container on the default network can open outbound connections. The client is the container named
    // `local`. It connects to another container's published port at the node's address.
    let published = "exec local timeout 20 wget -q -O - 192.0.2.12:8080";
    lab.wait("a response from the published port", || {
        (worker.run(published).code == 0).then_some(())
    });

    worker.run("rm -f server local").ok();
    let services = || lab.must("service ls --format {{.Name}}");
    lab.wait("the sandbox services to be removed", || {
        (services() == "web\n").then_some(())
    });
    assert_eq!(
        std::fs::read_dir(lab.disk(2).join("native/tasks"))
            .unwrap()
            .count(),
        0
    );

    // Kill the only manager. A container on the default network must still start and get a working interface.
    lab.fault(&["kill", "n1"]);
    assert_eq!(
        worker.script("--rm", "cat /sys/class/net/eth0/operstate").ok(),
        "up\n"
    );
}
