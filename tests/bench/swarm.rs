//! Measures how long this orchestrator and a real Docker Swarm take to create, scale, update and remove a service. They
//! run one after the other on the same Docker Engine, and receive the same requests.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::BenchError;
use crate::control::{tasks_of, wait_running};
use crate::http::Client;
use crate::lab::{Lab, TIMEOUT, wait};
use crate::table::Row;
use crate::table::Target::AtMost;

/// Number of replicas before the service is scaled to [`MANY`].
const FEW: usize = 20;
const MANY: usize = 50;

/// The duration of each step in a service's lifecycle.
struct Lifecycle {
    create: Duration,
    scale: Duration,
    update: Duration,
    remove: Duration,
}

/// A function that returns the measured duration of one step of a service's lifecycle, such as creation or scaling.
type Step = fn(&Lifecycle) -> Duration;

/// The measured steps of a service's lifecycle. Each tuple is `(label, duration getter, Docker runtime target, native
/// runtime target)`. A target is the allowed duration, as a fraction of the time that Docker Swarm takes.
const STEPS: [(&str, Step, f64, f64); 3] = [
    ("create 20 replicas", |lifecycle| lifecycle.create, 1.0, 0.5),
    (
        "scale from 20 to 50 replicas",
        |lifecycle| lifecycle.scale,
        1.0,
        0.5,
    ),
    (
        "update 50 replicas, 10 at a time",
        |lifecycle| lifecycle.update,
        0.6,
        0.5,
    ),
];

/// Measures the time to create, scale, update and remove a service. Compares Docker Swarm with meshd's Docker runtime
/// and native runtime.
pub fn versus_swarm(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let lab = Lab::with(&["--nodes", "1", "--runtime", "docker"])?;
    lab.start_default_engine()?;
    let engine = lab.engine_socket();
    let mesh = lifecycle(&lab.socket(1), Some(&engine))?;
    lab.init_swarm()?;
    let swarm = lifecycle(&engine, Some(&engine))?;
    drop(lab);
    let lab = Lab::up(1, 1)?;
    let native = lifecycle(&lab.socket(1), None)?;
    drop(lab);
    for (what, step, share, native_share) in STEPS {
        let [ours, theirs, native_time] =
            [&mesh, &swarm, &native].map(|lifecycle| step(lifecycle).as_secs_f64());
        let reference = format!("{theirs:.1}");
        rows.push(Row::new(
            &format!("{what}, Docker runtime"),
            &reference,
            ours,
            "s",
            AtMost(share * theirs),
        ));
        rows.push(Row::new(
            &format!("{what}, native runtime"),
            &reference,
            native_time,
            "s",
            AtMost(native_share * theirs),
        ));
    }
    // The native runtime has no such row, because its API does not show when the processes have exited.
    let [ours, theirs] = [mesh, swarm].map(|lifecycle| lifecycle.remove.as_secs_f64());
    rows.push(Row::new(
        "remove 50 replicas, Docker runtime",
        &format!("{theirs:.1}"),
        ours,
        "s",
        AtMost(theirs),
    ));
    let cost = idle_task_megabytes(&Lab::up(1, 1)?)?;
    rows.push(Row::new(
        "memory overhead per idle native task",
        "",
        cost,
        "MB",
        AtMost(3.0),
    ));
    Ok(())
}

/// Returns the memory overhead of one idle task on the native runtime, in MB of proportional set size. The overhead is
/// the task's shim process plus its share of meshd's growth.
fn idle_task_megabytes(lab: &Lab) -> Result<f64, BenchError> {
    let daemon = lab.pid(1)?;
    let kibibytes = |pid: &dyn std::fmt::Display| -> Result<f64, BenchError> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("Pss:"))
            .ok_or("no Pss in /proc")?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    };
    let before = kibibytes(&daemon)?;
    create(&mut lab.client(1)?, MANY)?;
    let (mut total, mut tasks) = (kibibytes(&daemon)? - before, 0.0);
    for task in std::fs::read_dir(format!("/proc/{daemon}/root/run/mesh/tasks"))? {
        let shim: Value = serde_json::from_slice(&std::fs::read(task?.path().join("shim.json"))?)?;
        total += kibibytes(&shim["pid"])?;
        tasks += 1.0;
    }
    Ok(total * 1024.0 / 1e6 / tasks)
}

/// Creates, scales, updates and removes a service, and times each step. `engine` is the socket of the Docker Engine
/// that runs the containers, if any.
fn lifecycle(socket: &Path, engine: Option<&Path>) -> Result<Lifecycle, BenchError> {
    let mut client = Client::open(socket, TIMEOUT)?;
    // Warm up, so that one-time setup of the image and the cgroups is not measured.
    let first = create(&mut client, 1)?;
    remove(&mut client, &first, engine)?;

    let (id, create) = timed(|| create(&mut client, FEW))?;
    let ((), scale) = timed(|| {
        change(&mut client, &id, |spec| {
            spec["Mode"]["Replicated"]["Replicas"] = json!(MANY);
        })?;
        wait_running(&mut client, &id, MANY)
    })?;
    let ((), update) = timed(|| {
        change(&mut client, &id, |spec| {
            spec["TaskTemplate"]["ForceUpdate"] = json!(1);
        })?;
        wait("the update to complete", || {
            let found = client.get(&format!("/services/{id}"))?.json()?;
            Ok((found["UpdateStatus"]["State"] == "completed").then_some(()))
        })
    })?;
    let ((), remove) = timed(|| remove(&mut client, &id, engine))?;
    Ok(Lifecycle {
        create,
        scale,
        update,
        remove,
    })
}

fn timed<T>(step: impl FnOnce() -> Result<T, BenchError>) -> Result<(T, Duration), BenchError> {
    let begun = Instant::now();
    Ok((step()?, begun.elapsed()))
}

fn create(client: &mut Client, replicas: usize) -> Result<String, BenchError> {
    let spec = json!({
        "Name": "bench",
        "TaskTemplate": {"ContainerSpec": {"Image": "mesh/whoami:1", "Init": false}},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "UpdateConfig": {"Parallelism": 10, "Monitor": 1_000_000},
    });
    let made = client.post("/services/create", &spec)?.json()?;
    let id = made["ID"]
        .as_str()
        .ok_or("the response has no service ID")?
        .to_owned();
    wait_running(client, &id, replicas)?;
    Ok(id)
}

fn change(client: &mut Client, service: &str, edit: impl FnOnce(&mut Value)) -> Result<(), BenchError> {
    let found = client.get(&format!("/services/{service}"))?.json()?;
    let mut spec = found["Spec"].clone();
    edit(&mut spec);
    let version = &found["Version"]["Index"];
    client
        .post(&format!("/services/{service}/update?version={version}"), &spec)?
        .json()?;
    Ok(())
}

/// Removes a service and waits until its tasks are gone. If `engine` is set, also waits until that Docker Engine has no
/// containers at all.
fn remove(client: &mut Client, service: &str, engine: Option<&Path>) -> Result<(), BenchError> {
    client.delete(&format!("/services/{service}"))?.json()?;
    wait("the tasks to be removed", || {
        Ok(tasks_of(client, service)?.is_empty().then_some(()))
    })?;
    let Some(engine) = engine else { return Ok(()) };
    let mut engine = Client::open(engine, TIMEOUT)?;
    wait("the containers to be removed", || {
        let left = engine.get("/containers/json?all=1")?.json()?;
        Ok(left.as_array().is_some_and(Vec::is_empty).then_some(()))
    })
}
