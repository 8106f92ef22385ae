//! Compares `cp`, `logs` and the idle daemon with Docker's.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use super::{Aim, Desk, SCALES, Shape, compare};
use crate::BenchError;
use crate::changes::listener_pid;
use crate::lab::{memory, wait};
use crate::table::Row;
use crate::table::Target::AtMost;

/// Number of lines in the small log.
const LINES: u64 = 15_000;

/// Number of `logs --tail` commands in one measurement, because one takes less than a tick of the CPU's counter.
const TAILS: u32 = 20;

/// Time for which a daemon is left alone before it counts as idle, and for which it is then measured.
const IDLE_TIME: Duration = Duration::from_secs(40);

pub fn versus_docker(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let desk = Desk::new(1)?.with_docker()?;
    desk.run("busybox_image m; busybox_image d")?;
    for scale in SCALES {
        let name = format!("c{scale}");
        let lines = scale * LINES;
        let task = format!("bb:1 sh -c 'seq {lines}; exec sleep 9999'");
        desk.run(&format!(
            "m service create -q --name {name} {task}; d run -d --network none --name {name}.1 {task}"
        ))?;
        let complete = format!("for it in m d; do $it logs --tail 1 {name}.1 | grep -x {lines}; done");
        wait("the logs to be written", || Ok(desk.run(&complete).ok()))?;
        fs::create_dir(desk.path().join(&name))?;
        let input = Shape::OneFile.create(&desk.path().join(&name), scale)?;
        for (label, command, aim) in [
            (
                format!("{TAILS} × logs --tail 10 of {lines} lines"),
                format!("for _ in $(seq {TAILS}); do $it logs --tail 10 {name}.1; done"),
                Aim::Cpu(0.5),
            ),
            (
                format!("logs of {lines} lines"),
                format!("$it logs {name}.1 >log"),
                Aim::Cpu(0.5),
            ),
            (
                format!("cp of {input} to a task"),
                format!("$it cp {name} {name}.1:/"),
                Aim::Cpu(0.5),
            ),
            (
                format!("cp of {input} from a task"),
                format!("$it cp {name}.1:/{name} $it-{name}"),
                Aim::Cpu(0.5),
            ),
        ] {
            let theirs = desk.measure(&format!("it=d; {command}"))?;
            let ours = desk.measure(&format!("it=m; {command}"))?;
            rows.push(compare(&label, theirs, ours, aim));
        }
        desk.run(&format!("d rm -f {name}.1"))?;
    }
    Ok(())
}

/// Measures a single manager without tasks.
pub fn idle(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let desk = Desk::new(1)?.with_docker()?;
    let docker = desk.docker.as_ref().ok_or("the Docker Engine is missing")?;
    docker.init_swarm()?;
    let daemons = [listener_pid(&docker.engine_socket())?.as_raw(), desk.lab.pid(1)?];
    sleep(IDLE_TIME);
    let before = daemons.map(activity);
    sleep(IDLE_TIME);
    let after = daemons.map(activity);
    let rate = |daemon: usize, figure: usize| {
        (after[daemon][figure] - before[daemon][figure]) / IDLE_TIME.as_secs_f64()
    };
    let [theirs, ours] = [0, 1].map(|daemon| rate(daemon, 0) / 1e7);
    rows.push(Row::new(
        "CPU",
        &format!("{theirs:.2}"),
        ours,
        "% of a core",
        AtMost(0.3),
    ));
    rows.push(Row::without_target(
        "wake-ups",
        &format!("{:.0}", rate(0, 1)),
        rate(1, 1),
        "/s",
    ));
    rows.push(Row::without_target(
        "resident memory, without helpers",
        &format!("{:.0}", memory(daemons[0])?),
        memory(daemons[1])?,
        "MiB",
    ));
    Ok(())
}

/// Returns the nanoseconds for which the present threads of a process have run, and the number of their turns.
fn activity(pid: i32) -> [f64; 2] {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let counters = threads.filter_map(|thread| fs::read_to_string(thread.path().join("schedstat")).ok());
    counters.fold([0.0; 2], |[time, turns], text| {
        let field = |index| {
            text.split_whitespace()
                .nth(index)
                .map_or(0.0, |it| it.parse().unwrap_or(0.0))
        };
        [time + field(0), turns + field(2)]
    })
}
