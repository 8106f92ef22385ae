//! People's own software: the stack of the README, brought up by the commands that stand there, and used through every
//! node while all of it changes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::failover::Raised;
use crate::harness::{Lab, bin, count, node_name};
use crate::ingress::on;
use crate::traffic::{Load, flawless, paced, post};

const NODES: u8 = 3;
const PORT: u16 = 8080;
/// Orders a second, over so many clients.
const RATE: u32 = 100;
const CLIENTS: u32 = 10;
/// What `RELEASE` stands for in the compose file.
const CHANGED: [&str; 3] = ["shop_proxy", "shop_app", "shop_worker"];

/// Numbers of the orders that the address outside of the cluster was told of.
type Told = Arc<Mutex<BTreeSet<u64>>>;

/// The stack in a lab.
struct Shop {
    lab: Lab,
    told: Told,
}

/// The commands of the README's section.
fn readme(section: &str) -> Vec<String> {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).unwrap();
    let found = text.split("\n## ").find(|found| found.starts_with(section)).unwrap();
    found.lines().filter_map(|line| line.strip_prefix("$ ")).map(str::to_owned).collect()
}

/// Whether this machine has docker's client; `meshctl` has the same command.
fn has_docker() -> bool {
    Command::new("docker").args(["stack", "deploy", "--help"]).output().is_ok_and(|ran| ran.status.success())
}

/// Serves on the lab's client, as the address that the worker tells of each order, until the lab ends.
fn listen(lab: &Lab) -> Told {
    let told = Told::default();
    let listener = lab.client(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9000)).unwrap());
    let seen = Arc::clone(&told);
    thread::spawn(move || {
        for stream in listener.incoming() {
            hear(stream.unwrap(), &seen);
        }
    });
    told
}

fn hear(mut stream: TcpStream, told: &Told) {
    let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
    // A worker that was stopped may have said nothing.
    let Some(first) = lines.next() else { return };
    let orders = first.strip_prefix("GET /?orders=").and_then(|rest| rest.split_once(' ')).unwrap().0;
    told.lock().unwrap().extend(orders.split(',').map(|order| order.parse::<u64>().unwrap()));
    lines.find(String::is_empty);
    stream.write_all(b"HTTP/1.0 204 No Content\r\n\r\n").unwrap();
}

impl Shop {
    /// Does what the README says, up to the first order.
    fn open(commands: &[String]) -> Self {
        let lab = Lab::up("stack", NODES);
        let told = listen(&lab);
        let shop = Self { lab, told };
        for command in commands {
            shop.run(command);
        }
        shop
    }

    fn run(&self, command: &str) {
        let command =
            if has_docker() { command.to_owned() } else { command.replace("docker stack", "meshctl stack") };
        let socket = format!("unix://{}", self.lab.socket(1).display());
        let path = format!("{}:{}", bin().display(), std::env::var("PATH").unwrap());
        let begun = Instant::now();
        let ran = Command::new("bash")
            .args(["-euo", "pipefail", "-c", &command])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .env("PATH", path)
            .env("MESH_LAB", self.lab.name())
            .envs([("MESH_HOST", &socket), ("DOCKER_HOST", &socket)])
            .output()
            .unwrap();
        println!("{:?} {command}", begun.elapsed());
        assert!(ran.status.success(), "{command}: {ran:?}\n{}", self.lab.report());
    }

    /// Places an order through one node after the other until `stop`.
    fn order(&self, client: u32, stop: &AtomicBool) -> Load {
        let ports: Vec<SocketAddrV4> = (1..=NODES).map(|node| on(node, PORT)).collect();
        self.lab.client(|| {
            paced(RATE / CLIENTS, stop, |turn| {
                let (to, asked) = (ports[turn % ports.len()], Instant::now());
                let answer = post(to, "/orders", &format!("load {client}-{turn}"));
                answer.map(|_| asked.elapsed()).map_err(|error| format!("{to}: {error}"))
            })
        })
    }

    /// Waits until a release is all that runs.
    fn wait_released(&self, release: &str) {
        for service in CHANGED {
            self.lab.wait(&format!("{service} to be release {release}"), || {
                let shown = self.lab.cluster(&format!("/services/{service}"));
                let is_new = self.lab.running(service).iter().all(|task| is_of(&task.value, release));
                (is_new && shown["UpdateStatus"]["State"] == "completed").then_some(())
            });
        }
    }

    fn drain(&self, node: u8) {
        let name = node_name(node).to_string();
        self.lab.ctl(&["node", "update", "--availability", "drain", &name]).ok();
        self.lab.wait("the node to be empty", || {
            let services = self.lab.cluster("/services");
            let names = services.as_array().unwrap().iter().map(|service| service["Spec"]["Name"].as_str());
            let mut running = names.flat_map(|name| self.lab.running(name.unwrap()));
            running.all(|task| task.node != node).then_some(())
        });
    }

    fn ask_database(&self, question: &str) -> u64 {
        let answer = self.lab.ctl(&["exec", "shop_db.1", "psql", "-U", "postgres", "-Atc", question]).ok();
        answer.trim().parse().unwrap()
    }
}

/// Whether a task's image or config is of this release.
fn is_of(task: &Value, release: &str) -> bool {
    let container = &task["Spec"]["ContainerSpec"];
    let image = container["Image"].as_str().unwrap();
    image.contains(&format!(":{release}@"))
        || container["Configs"][0]["ConfigName"] == format!("nginx-{release}")
}

#[test]
fn a_real_stack_loses_nothing_while_it_is_updated_and_a_node_drained() {
    let commands = readme("A whole stack");
    let by_the_other = |command: &String| match command.split_once("docker stack") {
        Some((before, after)) => format!("{before}meshctl stack{after}"),
        None => command.replace("meshctl stack", "docker stack"),
    };
    let swapped = commands.iter().map(by_the_other).collect();
    for commands in &[commands, swapped][..count(1, 2)] {
        loses_nothing(commands);
    }
}

fn loses_nothing(commands: &[String]) {
    let update = commands.iter().position(|command| command.starts_with("RELEASE=2 ")).unwrap();
    // The lab is there already.
    let first = commands.iter().position(|command| command.starts_with("examples/")).unwrap();
    let shop = Shop::open(&commands[first..update]);
    let (ended, begun) = (AtomicBool::new(false), Instant::now());
    let loads: Vec<Load> = thread::scope(|scope| {
        let raised = Raised(&ended);
        let (shop, ended) = (&shop, &ended);
        let loads: Vec<_> =
            (0..CLIENTS).map(|client| scope.spawn(move || shop.order(client, ended))).collect();
        for release in ["2", "3"] {
            shop.run(&commands[update].replace("RELEASE=2", &format!("RELEASE={release}")));
            shop.wait_released(release);
        }
        shop.drain(2);
        let time = Duration::from_secs(count(30, 300) as u64);
        thread::sleep(time.saturating_sub(begun.elapsed()));
        drop(raised);
        loads.into_iter().map(|load| load.join().unwrap()).collect()
    });
    let done = flawless(&loads) as u64;
    println!("{done} orders in {:?}", begun.elapsed());
    assert_eq!(shop.ask_database("SELECT count(DISTINCT item) FROM orders WHERE item LIKE 'load %'"), done);
    let all = shop.ask_database("SELECT count(*) FROM orders");
    shop.lab.wait("the worker to have told of every order", || {
        (shop.told.lock().unwrap().len() as u64 == all).then_some(())
    });
    for command in &commands[update + 1..] {
        shop.run(command);
    }
}
