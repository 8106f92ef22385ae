//! Measures the CPU time of a short connection, including meshd's work until it has deleted the conntrack entries.

use std::fs;
use std::io::{self, Read};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

use crate::BenchError;
use crate::lab::Lab;
use crate::load::{Load, rates};
use crate::requests::create;
use crate::table::{Row, Target};
use crate::traffic::{Systems, on_one_cpu};

/// Number of server ports. The connections must fill less than half of the lab's table, or they would expire early.
const PORTS: u16 = 60;
/// Number of connections to each port. With more, clients would reuse source ports and so replace entries.
const PER_PORT: u16 = 1000;
/// Interval at which the benchmark reads meshd's counters, and the maximum number of such intervals.
const POLL: Duration = Duration::from_secs(5);
const MAX_POLLS: u32 = 40;

/// Returns the CPU time in microseconds of the process `pid`, and that of its garbage collector.
fn cpu(pid: i32) -> Result<[f64; 2], BenchError> {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task"))?
        .flatten()
        .map(|entry| entry.path());
    let thread = threads.find(|it| fs::read_to_string(it.join("comm")).is_ok_and(|name| name == "flow-gc\n"));
    let times = fs::read_to_string(
        thread
            .ok_or("meshd has no thread named flow-gc")?
            .join("schedstat"),
    )?;
    let collector = Duration::from_nanos(times.split(' ').next().unwrap_or_default().parse()?);
    Ok(
        [clock_getcpuclockid(Pid::from_raw(pid))?.now()?.into(), collector]
            .map(|it: Duration| it.as_secs_f64() * 1e6),
    )
}

/// Returns the [`cpu`] times that one connection adds to those of an idle meshd.
fn daemon_cost() -> Result<[f64; 2], BenchError> {
    let lab = Lab::up(1, 1)?;
    lab.ctl(1, &["network", "create", "-d", "overlay", "net"])?;
    let (caller, _) = create(&lab, "caller")?;
    let (server, vip) = create(&lab, "server")?;
    let pid = lab.pid(1)?;
    let poll_expired = || -> Result<f64, BenchError> {
        std::thread::sleep(POLL);
        let counters = lab.client(1)?.get("/mesh/v1/counters")?.json()?;
        Ok(counters["FlowsExpired"]
            .as_f64()
            .ok_or("the counters lack FlowsExpired")?)
    };
    let begun = Instant::now();
    let before = cpu(pid)?;
    for port in 1000..1000 + PORTS {
        let listener = server.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))??;
        let connect = |_| -> io::Result<()> {
            let mut stream = TcpStream::connect((vip, port))?;
            drop(listener.accept()?);
            stream.read(&mut [0]).map(drop)
        };
        caller.run(|| (0..PER_PORT).try_for_each(connect))??;
    }
    let connections = f64::from(PORTS) * f64::from(PER_PORT);
    while poll_expired()? < 0.95 * 2.0 * connections {
        if begun.elapsed() > POLL * MAX_POLLS {
            return Err("the conntrack entries did not expire".into());
        }
    }
    poll_expired()?;
    let after = cpu(pid)?;
    let busy = begun.elapsed();
    (0..6).try_for_each(|_| poll_expired().map(drop))?;
    let end = cpu(pid)?;
    let scale = busy.div_duration_f64(begun.elapsed().saturating_sub(busy));
    Ok([0, 1].map(|it| (after[it] - before[it] - scale * (end[it] - after[it])) / connections))
}

/// Adds meshd's CPU time to that of the client, the server and the kernel, and compares the sum with other systems.
pub fn cpu_with_meshd(rows: &mut Vec<Row>) -> Result<(), BenchError> {
    let [daemon, collector] = daemon_cost()?;
    rows.push(Row::new(
        "garbage collection",
        "",
        collector,
        "µs",
        Target::AtMost(10.0),
    ));
    rows.push(Row::without_target("all of meshd", "", daemon, "µs"));
    on_one_cpu(async {
        let systems = Systems::start(&["iptables"]).await?;
        // A node that forwards a connection to a remote backend collects a third entry.
        for (it, daemons) in systems
            .comparisons
            .iter()
            .zip([daemon, daemon + collector / 2.0, daemon])
        {
            let Some((other, _)) = it.others.first() else {
                continue;
            };
            let reached = rates(&it.paths(), Load::Connections)?;
            let time = |path: usize| 1e6 / reached[0].rate / reached[path].ratio;
            let theirs = time(1 + it.ours.len());
            let others = format!("without mesh {:.0}, {other} {theirs:.0}", time(0));
            for (path, (what, _)) in (1..).zip(&it.ours) {
                rows.push(Row::new(
                    what,
                    &others,
                    time(path) + daemons,
                    "µs",
                    Target::AtMost(theirs),
                ));
            }
        }
        Ok(())
    })
}
