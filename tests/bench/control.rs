//! Control plane benchmarks: service creation, listing, memory use, failover and task startup.
//!
//! The Swarm reference values are constants from earlier measurements. These benchmarks do not run Swarm.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::BenchError;
use crate::http::Client;
use crate::lab::{Lab, TIMEOUT, wait};
use crate::table::Target::{AtLeast, AtMost};
use crate::table::{Row, median};

/// Number of services that the serial benchmark creates, one after another, in each round. The Docker Swarm reference
/// values were measured with `SERIAL + PARALLEL` services.
const SERIAL: u32 = 508;
const PARALLEL: u32 = 1_600;
const CLIENTS: u32 = 16;

/// Docker Swarm's best measured rate with one client, in creates per second.
const SWARM_SERIAL_RATE: f64 = 530.0;
/// Docker Swarm's best measured rate with [`CLIENTS`] clients, in creates per second.
const SWARM_PARALLEL_RATE: f64 = 1_040.0;

/// Number of times each rate is measured. The table shows the median.
const ROUNDS: usize = 3;

/// Number of times the leader is killed.
const FAILOVERS: usize = 10;

/// Timeout of one write attempt during a failover. The write is then retried.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Counter that makes service names unique.
static NEXT_SERVICE_NUMBER: AtomicU64 = AtomicU64::new(0);

/// Measures the create rate, the list latency and the memory use of a single-node cluster.
pub fn one_manager(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let lab = Lab::up(1, 1)?;
    let idle = lab.memory(1)?;
    creates(&lab, 1, rows)?;
    lists(&lab, rows)?;
    rows.push(Row::new("meshd memory, idle", "", idle, "MiB", AtMost(30.0)));
    let full = lab.memory(1)?;
    rows.push(Row::new(
        "meshd memory, 2,108 services",
        "137–151",
        full,
        "MiB",
        AtMost(80.0),
    ));
    Ok(())
}

/// Measures how many services a cluster with three managers can create per second. Also measures the cluster's failover
/// time.
pub fn three_managers(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let lab = Lab::up(3, 3)?;
    let leader = leader(&lab, 1)?;
    creates(&lab, leader, rows)?;
    let follower = if leader == 1 { 2 } else { 1 };
    let (_, rate) = create(&lab.socket(follower), PARALLEL, CLIENTS)?;
    rows.push(Row::new(
        "service creates, 16 clients, via a follower",
        "",
        rate,
        "/s",
        AtLeast(SWARM_PARALLEL_RATE),
    ));
    failovers(&lab, rows)
}

/// Measures the startup time of tasks that have an overlay network or a published port. [`crate::swarm`] measures tasks
/// without either.
pub fn tasks(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let lab = Lab::up(1, 1)?;
    let mut client = lab.client(1)?;
    let network = json!({"Name": "bench", "Driver": "overlay"});
    client.post("/networks/create", &network)?.json()?;
    let overlay = json!([{"Target": "bench"}]);
    let published = json!([{"TargetPort": 80, "PublishedPort": 30_900, "Protocol": "tcp"}]);
    for (what, reference, networks, ports) in [
        ("start 20 replicas, overlay network", "5.0", overlay, json!([])),
        ("start 20 replicas, published port", "5.2", json!([]), published),
    ] {
        let mut spec = service(20);
        spec["TaskTemplate"]["Networks"] = networks;
        spec["EndpointSpec"] = json!({ "Ports": ports });
        let begun = Instant::now();
        let made = client.post("/services/create", &spec)?.json()?;
        let id = made["ID"]
            .as_str()
            .ok_or("the response has no service ID")?
            .to_owned();
        wait_running(&mut client, &id, 20)?;
        rows.push(Row::new(
            what,
            reference,
            begun.elapsed().as_secs_f64(),
            "s",
            AtMost(1.0),
        ));
        client.delete(&format!("/services/{id}"))?.json()?;
        wait("the tasks to be removed", || {
            Ok(tasks_of(&mut client, &id)?.is_empty().then_some(()))
        })?;
    }
    Ok(())
}

/// Returns a service spec with a unique name.
fn service(replicas: u64) -> Value {
    let number = NEXT_SERVICE_NUMBER.fetch_add(1, Ordering::Relaxed);
    json!({
        "Name": format!("bench-{number}"),
        "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1"}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    })
}

/// Measures how many services per second can be created through `node`, both serially and in parallel. Leaves
/// `SERIAL + PARALLEL` services in the cluster.
fn creates(lab: &Lab, node: u8, rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let (mut serial, mut parallel) = (Vec::new(), Vec::new());
    let (socket, mut ids) = (lab.socket(node), Vec::new());
    for _ in 0..ROUNDS {
        remove(&socket, &std::mem::take(&mut ids))?;
        for (rates, count, clients) in [(&mut serial, SERIAL, 1), (&mut parallel, PARALLEL, CLIENTS)] {
            let (created, rate) = create(&socket, count, clients)?;
            ids.extend(created);
            rates.push(rate);
        }
    }
    let spread = |rates: &mut Vec<f64>| {
        rates.sort_by(f64::total_cmp);
        (
            rates[rates.len() / 2],
            format!("{:.0}–{:.0}", rates[0], rates[rates.len() - 1]),
        )
    };
    let (rate, range) = spread(&mut serial);
    rows.push(
        Row::new(
            "service creates, 1 client",
            "360–530",
            rate,
            "/s",
            AtLeast(SWARM_SERIAL_RATE),
        )
        .with(&range),
    );
    let (rate, range) = spread(&mut parallel);
    rows.push(
        Row::new(
            "service creates, 16 clients",
            "680–1,040",
            rate,
            "/s",
            AtLeast(SWARM_PARALLEL_RATE),
        )
        .with(&range),
    );
    Ok(())
}

/// Creates `count` services with zero replicas. `clients` is the number of concurrent clients, each with its own
/// connection. Returns the IDs of the services and the number of services created per second.
pub fn create(socket: &Path, count: u32, clients: u32) -> Result<(Vec<String>, f64), BenchError> {
    let open: Vec<Client> = (0..clients)
        .map(|_| Client::open(socket, TIMEOUT))
        .collect::<Result<_, _>>()?;
    let work = |mut client: Client| -> Result<Vec<String>, BenchError> {
        let create = |_| {
            let created = client.post("/services/create", &service(0))?.json()?;
            Ok(created["ID"]
                .as_str()
                .ok_or("the response has no service ID")?
                .to_owned())
        };
        (0..count / clients).map(create).collect()
    };
    let begun = Instant::now();
    let ids: Result<Vec<_>, BenchError> = thread::scope(|scope| {
        let threads: Vec<_> = open
            .into_iter()
            .map(|client| scope.spawn(move || work(client)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "a client panicked")?)
            .collect()
    });
    let rate = f64::from(count / clients * clients) / begun.elapsed().as_secs_f64();
    Ok((ids?.concat(), rate))
}

/// Removes the services sequentially over one connection.
pub fn remove(socket: &Path, ids: &[String]) -> Result<(), BenchError> {
    let mut client = Client::open(socket, TIMEOUT)?;
    for id in ids {
        client.delete(&format!("/services/{id}"))?.json()?;
    }
    Ok(())
}

fn lists(lab: &Lab, rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let mut client = lab.client(1)?;
    let mut asked = Vec::new();
    for _ in 0..20 {
        let begun = Instant::now();
        let answer = client.get("/services")?;
        asked.push(begun.elapsed());
        if asked.len() == 1 {
            let count = answer.json()?.as_array().map_or(0, Vec::len);
            eprintln!("    {count} services in {} bytes", answer.body.len());
        }
    }
    rows.push(Row::new(
        "GET /services, 2,108 services",
        "37–50",
        millis(median(&asked)),
        "ms",
        AtMost(37.0),
    ));
    let mut listed = Vec::new();
    for _ in 0..10 {
        let begun = Instant::now();
        lab.ctl(1, &["service", "ls"])?;
        listed.push(begun.elapsed());
    }
    let took = millis(median(&listed));
    rows.push(Row::new(
        "service ls, 2,108 services",
        "107–125",
        took,
        "ms",
        AtMost(107.0),
    ));
    Ok(())
}

/// Waits until `node` reports a leader, and returns the leader's node number.
fn leader(lab: &Lab, node: u8) -> Result<u8, BenchError> {
    wait("a leader", || {
        let nodes = lab.client(node)?.get("/nodes")?.json()?;
        let mut nodes = nodes.as_array().into_iter().flatten();
        let leads = nodes.find(|found| found["ManagerStatus"]["Leader"] == true);
        let name = leads.and_then(|found| found["Description"]["Hostname"].as_str());
        Ok(name.and_then(|name| name.strip_prefix('n')?.parse().ok()))
    })
}

fn wait_all_reachable(lab: &Lab, node: u8) -> Result<(), BenchError> {
    wait("all three managers to be reachable", || {
        let nodes = lab.client(node)?.get("/nodes")?.json()?;
        let nodes = nodes.as_array().into_iter().flatten();
        let answer = nodes.filter(|found| found["ManagerStatus"]["Reachability"] == "reachable");
        Ok((answer.count() == 3).then_some(()))
    })
}

fn failovers(lab: &Lab, rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let mut took = Vec::new();
    let mut asked = 1;
    for _ in 0..FAILOVERS {
        let leader = leader(lab, asked)?;
        wait_all_reachable(lab, leader)?;
        asked = leader % 3 + 1;
        let pid = Pid::from_raw(lab.pid(leader)?);
        let begun = Instant::now();
        kill(pid, Signal::SIGKILL)?;
        wait("a write to be accepted", || {
            Ok(try_write(lab, asked).then_some(()))
        })?;
        took.push(begun.elapsed());
        lab.lab(&["fault", "start", &format!("n{leader}")])?;
    }
    let worst = took.iter().max().copied().unwrap_or_default();
    let note = format!(
        "median {:.2} s over {FAILOVERS} failovers",
        median(&took).as_secs_f64()
    );
    let row = Row::new(
        "write outage after killing the leader, worst case",
        "10–20",
        worst.as_secs_f64(),
        "s",
        AtMost(2.0),
    );
    rows.push(row.with(&note));
    Ok(())
}

/// Attempts one change to the cluster state through the API of `node`, and returns whether it was accepted.
fn try_write(lab: &Lab, node: u8) -> bool {
    let attempt = || Client::open(&lab.socket(node), WRITE_TIMEOUT)?.post("/services/create", &service(0));
    attempt().is_ok_and(|answer| answer.json().is_ok())
}

pub fn tasks_of(client: &mut Client, service: &str) -> Result<Vec<Value>, BenchError> {
    let path = format!("/tasks?filters=%7B%22service%22%3A%5B%22{service}%22%5D%7D");
    // Fetch the service's tasks. A 404 response means that the service was removed, so return an empty list.
    let answer = client.get(&path)?;
    if answer.status == 404 {
        return Ok(Vec::new());
    }
    Ok(answer.json()?.as_array().cloned().unwrap_or_default())
}

pub fn wait_running(client: &mut Client, service: &str, count: usize) -> Result<(), BenchError> {
    wait("the tasks to run", || {
        let tasks = tasks_of(client, service)?;
        let run = tasks
            .iter()
            .filter(|task| task["Status"]["State"] == "running")
            .count();
        Ok((run >= count).then_some(()))
    })
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}
