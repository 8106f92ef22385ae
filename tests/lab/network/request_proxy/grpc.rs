//! Tests the request proxy with the Python and Node.js gRPC libraries. The programs are in the directory `grpc`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::iter;
use std::path::{Path, absolute};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use mesh_tests::KillOnDrop;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::canary::{analysis, wait_ended};
use crate::support::dns_client::vip;
use crate::support::harness::{Lab, RunningTask, count};
use crate::support::tasks::{address, inside, lab_with_network, start, task_ids};
use crate::support::tools::library_dir;

/// A time that exceeds the 10 seconds after which an unused retry budget expires.
const RETRY_BUDGET_EXPIRY: Duration = Duration::from_secs(11);

/// An interpreter and the extension of its programs.
type Language = (&'static str, &'static str);
const PYTHON: Language = ("/usr/bin/python3", "py");
const NODE: Language = ("/usr/bin/node", "js");
/// The servers' port with `mesh.protocol`.
const PROXIED: u16 = 9090;
/// The servers' port without `mesh.protocol`.
const DIRECT: u16 = 9091;
const SLOW_START: Duration = Duration::from_secs(10);

/// The gRPC service `web` with three tasks, which run the host's interpreters, and a caller on n2.
struct Site {
    lab: Lab,
    caller: RunningTask,
    shared: TempDir,
}

impl Site {
    fn new(lab: Lab, (interpreter, extension): Language, options: &str) -> Self {
        let (caller, shared) = (start(&lab, "caller", 2, ""), tempfile::tempdir().unwrap());
        let system = ["/usr", "/bin", "/lib", "/lib64"]
            .into_iter()
            .filter(|it| Path::new(it).exists());
        let mounts: Vec<_> = system
            .map(|it| format!("--mount type=bind,src={it},dst={it},ro"))
            .collect();
        let create = format!(
            "meshctl service create -q --name web --network net --replicas 3 --protocol {PROXIED}/grpc {} \
             --mount type=bind,src=$PWD,dst=/grpc,ro --mount type=bind,src={},dst=/node_modules,ro \
             --mount type=bind,src={},dst=/shared --stop-signal SIGKILL --restart-delay 100ms \
             --update-order start-first --update-parallelism 0 --update-monitor 100ms --rollback-monitor 100ms \
             --health-cmd 'bash -c \": </dev/tcp/127.0.0.1/{PROXIED}\"' --health-interval 1h \
             --health-start-period 1m --health-start-interval 500ms \
             {options} --entrypoint {interpreter} mesh/whoami:1 /grpc/server.{extension}",
            mounts.join(" "),
            library_dir("grpc-js/node_modules").display(),
            shared.path().display(),
        );
        lab.shell("lab/network/request_proxy/grpc", &create).ok();
        lab.wait_converged();
        Self { lab, caller, shared }
    }

    fn channel(&self, (interpreter, extension): Language, port: u16) -> Channel {
        let mut command = Command::new(interpreter);
        command
            .arg(absolute(format!("lab/network/request_proxy/grpc/client.{extension}")).unwrap())
            .current_dir(&self.shared);
        command
            .env_clear()
            .env("NODE_PATH", library_dir("grpc-js/node_modules"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Channel(
            inside(&self.lab, &self.caller, || {
                command.arg(format!("{}:{port}", vip("web"))).spawn()
            })
            .map(KillOnDrop)
            .unwrap(),
        )
    }

    /// Returns the local addresses of the caller's connections.
    fn connections(&self) -> Vec<String> {
        let list = || {
            Command::new("ss")
                .args(["-Htn", "state", "established"])
                .output()
                .unwrap()
                .stdout
        };
        let listed = String::from_utf8(inside(&self.lab, &self.caller, list)).unwrap();
        listed
            .lines()
            .map(|line| line.split_whitespace().nth(2).unwrap().to_owned())
            .collect()
    }

    /// Sets the delay in milliseconds and the status codes of each Python server.
    fn inject(&self, faults: [&str; 3]) {
        for (slot, fault) in ["1", "2", "3"].iter().zip(faults) {
            fs::write(self.shared.path().join(slot), fault).unwrap();
        }
    }
}

/// A client process with one gRPC channel.
struct Channel(KillOnDrop);

impl Channel {
    fn run(&mut self, command: &Value) -> Value {
        writeln!(self.0.stdin.as_mut().unwrap(), "{command}").unwrap();
        let line = BufReader::new(self.0.stdout.as_mut().unwrap()).lines().next();
        serde_json::from_str(&line.expect("the client has exited").unwrap()).unwrap()
    }

    /// Makes `calls` unary calls, at most 200 per second.
    fn load(&mut self, calls: usize) -> Calls {
        Calls(serde_json::from_value(self.run(&json!(["load", calls, 200]))).unwrap())
    }

    /// Makes calls for `time`, and returns the number of errors.
    fn load_for(&mut self, time: Duration) -> usize {
        let begun = Instant::now();
        iter::from_fn(|| (begun.elapsed() < time).then(|| self.load(40).errors())).sum()
    }
}

/// The responding slot or the error code, and the milliseconds, of each call.
struct Calls(Vec<(String, f64)>);

impl Calls {
    fn counts(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for (result, _) in &self.0 {
            *counts.entry(result.as_str()).or_default() += 1;
        }
        counts
    }

    fn errors(&self) -> usize {
        self.0
            .iter()
            .filter(|(result, _)| result.parse::<u8>().is_err())
            .count()
    }

    fn p95(mut self) -> f64 {
        self.0.sort_by(|left, right| left.1.total_cmp(&right.1));
        self.0[self.0.len() * 95 / 100].1
    }
}

#[test]
#[ignore = "needs the gRPC libraries"]
fn calls_behave_as_without_proxy() {
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let headers = [
        ["traceparent", trace],
        ["tracestate", "a=1"],
        ["x-twice", "2"],
        ["x-twice", "1"],
    ];
    let mut differences = Vec::new();
    for server in [PYTHON, NODE] {
        let site = Site::new(lab_with_network("grpcsame"), server, "");
        for client in [PYTHON, NODE] {
            let [direct, proxied] = [DIRECT, PROXIED].map(|port| {
                let (mut channel, before) = (site.channel(client, port), task_ids(&site.lab, "web"));
                assert_eq!(channel.load(100).counts().len() > 1, port == PROXIED);
                let seen = channel.run(&json!(["behaviours", headers]));
                site.lab.wait("the dead server's replacement", || {
                    Some(task_ids(&site.lab, "web")).filter(|now| now.len() == 3 && *now != before)
                });
                site.lab.wait_converged();
                seen
            });
            for (name, expected) in [
                ("metadata", trace),
                ("metadata", &address(&site.caller).to_string()),
                ("late error", "grpc-status-details-bin"),
                ("deadline", "DEADLINE_EXCEEDED"),
                ("cancellation", "CANCELLED"),
                ("large", "true"),
                ("flow control", "true"),
            ] {
                assert!(direct[name].to_string().contains(expected), "{name}: {direct:#}");
            }
            for (name, value) in direct
                .as_object()
                .unwrap()
                .iter()
                .filter(|it| proxied[it.0] != *it.1)
            {
                differences.push(format!(
                    "{} to {}, {name}:\n  {value}\n  {}",
                    client.1, server.1, proxied[name]
                ));
            }
        }
    }
    assert!(
        differences.is_empty(),
        "without and with the proxy:\n{}",
        differences.join("\n")
    );
}

#[test]
#[ignore = "needs the gRPC libraries"]
fn one_channel_spreads_evenly_and_uses_new_replicas() {
    for (client, server) in [(PYTHON, NODE), (NODE, PYTHON)] {
        let site = Site::new(lab_with_network("grpceven"), server, "");
        let mut channel = site.channel(client, PROXIED);
        let [first, last] = [3, 6].map(|replicas| {
            site.lab.must(&format!("service scale web={replicas}"));
            assert_eq!(channel.load_for(SLOW_START), 0);
            let calls = channel.load(400 * replicas);
            println!("{} to {}: {:?}", client.1, server.1, calls.counts());
            assert_eq!((calls.errors(), calls.counts().len()), (0, replicas));
            assert!(calls.counts().values().all(|share| (320..=480).contains(share)));
            site.connections()
        });
        assert_eq!((first.len(), first), (1, last));
    }
}

#[test]
#[ignore = "needs the gRPC libraries"]
fn stream_ends_at_drain_limit() {
    let site = Site::new(lab_with_network("grpcend"), PYTHON, "--label mesh.drain=20s");
    let mut channel = site.channel(PYTHON, PROXIED);
    channel.run(&json!(["open_stream"]));
    let (connections, begun) = (site.connections(), Instant::now());
    site.lab.must("service scale -d web=0");
    assert_eq!(channel.run(&json!(["wait_stream"])), "UNAVAILABLE");
    assert!(
        (20..25).contains(&begun.elapsed().as_secs()),
        "{:?}",
        begun.elapsed()
    );
    assert_eq!(channel.load(1).counts(), [("UNAVAILABLE", 1)].into());
    site.lab.must("service scale web=1");
    site.lab.wait_converged();
    assert_eq!((channel.load(10).errors(), site.connections()), (0, connections));
}

#[test]
#[ignore = "needs the gRPC libraries"]
fn canary_is_judged_with_one_channel_in_encrypted_cluster() {
    let lab = Lab::with("grpccan", &["--nodes=2", "--encryption=on"]);
    lab.must("network create -d overlay net");
    let site = Site::new(lab, PYTHON, "--update-canary 10% --update-canary-auto");
    let (lab, mut channel) = (&site.lab, site.channel(PYTHON, PROXIED));
    assert_eq!(channel.load(10).errors(), 0);
    let connections = site.connections();
    let mut release = |variable: &str, state: &str| {
        lab.must(&format!("service update -d --env-add {variable} web"));
        thread::scope(|scope| {
            let (ended, mut errors) = (scope.spawn(|| wait_ended(lab)), 0);
            while !ended.is_finished() {
                errors += channel.load(100).errors();
            }
            println!("{errors} calls failed; {}", analysis(lab));
            assert_eq!(ended.join().unwrap()["State"], state);
            errors
        })
    };
    for turn in 0..count(1, 3) {
        assert!(release("FAIL_PERCENT=20", "rollback_completed") > 0);
        assert_eq!(release(&format!("RELEASE={turn}"), "completed"), 0);
        assert!(analysis(lab).starts_with("passed"));
    }
    assert_eq!(site.connections(), connections);
}

#[test]
#[ignore = "needs the gRPC libraries"]
fn retries_stay_within_budget_during_outage() {
    let site = Site::new(lab_with_network("grpcout"), PYTHON, "");
    let mut channel = site.channel(PYTHON, PROXIED);
    let attempts = || fs::metadata(site.shared.path().join("attempts")).unwrap().len();
    site.inject(["0 UNAVAILABLE"; 3]);
    assert_eq!((channel.load(3).errors(), attempts()), (3, 3));
    site.lab.must("service update -q --retry /test.Probe/Who web");
    site.lab.wait_converged();
    // A task that always fails soon gets no retries, so only the partial outage exhausts the budget.
    for fault in ["0 UNAVAILABLE", "0 UNAVAILABLE OK"] {
        site.inject([fault; 3]);
        let (before, begun) = (attempts(), Instant::now());
        let errors = channel.load(3000).errors();
        let (retries, seconds) = (attempts() - before - 3000, begun.elapsed().as_secs());
        println!("{fault}: {retries} retries and {errors} errors in 3000 calls and {seconds} s");
        assert!((1..=3000 / 5 + 10 * seconds).contains(&retries));
        thread::sleep(RETRY_BUDGET_EXPIRY);
    }
}

#[test]
#[ignore = "needs the gRPC libraries"]
fn slow_and_failing_tasks_are_avoided() {
    let site = Site::new(lab_with_network("grpcbad"), PYTHON, "");
    let mut channel = site.channel(PYTHON, PROXIED);
    let mut measure = |faults, delay, calls| {
        site.inject(faults);
        channel.load_for(delay);
        let calls = channel.load(calls);
        println!("{faults:?}: {:?}", calls.counts());
        calls
    };
    let normal = measure(["20 OK"; 3], SLOW_START, 1000).p95();
    let slow = measure(["200 OK", "20 OK", "20 OK"], Duration::from_secs(2), 2000).p95();
    let errors = measure(["20 OK", "0 INTERNAL", "20 OK"], Duration::from_secs(2), 3000).errors();
    println!("p95 is {normal:.0} ms, and {slow:.0} ms with a slow task; {errors} of 3000 calls failed");
    // A busy machine adds latency, so the bound only shows that the slow task does not determine p95.
    assert!(slow < 200.0 && errors < 30);
}
