//! The DNS server beside others: each has 1,000 names of its own, one CPU, and the same questions from `dnsperf`.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mesh_dataplane::netns::Netns;
use tempfile::TempDir;

use crate::Failed;
use crate::lab::wait;
use crate::names::{NAMES_FEW, address, name, question, tell_server};
use crate::table::{Row, middle};

const PORT: u16 = 5300;
/// How often each is measured, in turns; the middle counts.
const ROUNDS: usize = 3;
/// Clock ticks a second in /proc (proc(5), `USER_HZ`).
const TICKS: f64 = 100.0;

/// A server, and how it is started with its files in a folder.
type Server = (&'static str, fn(&Path) -> Result<Command, Failed>);

const OURS: &str = "mesh";
const SERVERS: [Server; 5] =
    [(OURS, mesh), ("knot", knot), ("nsd", nsd), ("unbound", unbound), ("dnsmasq", dnsmasq)];

/// What was measured of one server.
struct Figures {
    /// Processor time of each question, in microseconds, as fast as it can.
    cpu: f64,
    /// The time that 99 of 100 answers take at most at 20,000 questions a second, in microseconds.
    p99: f64,
}

/// CPU of each question, and how long answers take.
pub fn beside_others(rows: &mut Vec<Row>) -> Result<(), Failed> {
    if !is_installed("dnsperf") {
        return Err("dnsperf is not installed (`.ci/setup bench` installs it)".into());
    }
    let (here, missing): (Vec<_>, Vec<_>) =
        SERVERS.into_iter().partition(|(name, _)| *name == OURS || is_installed(program(name)));
    for (name, _) in missing {
        rows.push(Row::not_measured(name, "it is not installed"));
    }
    let mut measured: Vec<Vec<Figures>> = here.iter().map(|_| Vec::new()).collect();
    for _ in 0..ROUNDS {
        for (server, figures) in here.iter().zip(&mut measured) {
            figures.push(measure(server)?);
        }
    }
    let of = |figure: fn(&Figures) -> f64| -> Vec<f64> {
        measured.iter().map(|figures| middle(figures.iter().map(figure))).collect()
    };
    let (cpu, p99) = (of(|figures| figures.cpu), of(|figures| figures.p99));
    let others = |figures: &[f64]| {
        let texts = here.iter().zip(figures).skip(1).map(|((name, _), figure)| format!("{name} {figure:.1}"));
        texts.collect::<Vec<_>>().join(", ")
    };
    // These figures have no target, because eBPF answers the common queries before they reach the server.
    rows.push(Row::figure("CPU time per query", &others(&cpu), cpu[0], "µs"));
    rows.push(Row::figure("p99 at 20,000 queries/s", &others(&p99), p99[0], "µs"));
    Ok(())
}

fn program(server: &str) -> &str {
    if server == "knot" { "knotd" } else { server }
}

fn is_installed(program: &str) -> bool {
    ["/usr/bin", "/usr/sbin"].iter().any(|folder| Path::new(folder).join(program).exists())
}

/// A server that runs in a namespace of its own, and ends with this value.
struct Running {
    child: Child,
    netns: Netns,
    folder: TempDir,
}

impl Running {
    fn start((_, command): &Server) -> Result<Self, Failed> {
        let (folder, netns) = (TempDir::new()?, Netns::anonymous()?);
        let mut command = command(folder.path())?;
        netns.run(|| Command::new("ip").args(["link", "set", "lo", "up"]).status())??;
        let log = fs::File::create(folder.path().join("log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = netns.run(|| command.spawn())??;
        Ok(Self { child, netns, folder })
    }

    /// Waits until it answers.
    fn answers(&self) -> Result<(), Failed> {
        let socket = self.netns.run(|| -> std::io::Result<_> {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.connect((Ipv4Addr::LOCALHOST, PORT))?;
            socket.set_read_timeout(Some(Duration::from_millis(50)))?;
            Ok(socket)
        })??;
        let question = question(&name(0));
        wait("server that answers", || {
            let mut answer = [0; 512];
            let length = socket.send(&question).and_then(|_| socket.recv(&mut answer)).unwrap_or(0);
            Ok((length > question.len()).then_some(()))
        })
    }

    /// User and system time of every process in the namespace.
    fn cpu(&self) -> Result<f64, Failed> {
        let processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
        let inside = format!("net:[{}]", self.netns.id()?);
        let mut ticks = 0.0;
        for process in processes {
            let is_inside =
                fs::read_link(process.join("ns/net")).is_ok_and(|link| link.as_os_str() == inside.as_str());
            let Some(stat) = fs::read_to_string(process.join("stat")).ok().filter(|_| is_inside) else {
                continue;
            };
            let fields: Vec<&str> =
                stat.rsplit_once(')').ok_or("malformed stat")?.1.split_whitespace().collect();
            ticks += fields[11].parse::<f64>()? + fields[12].parse::<f64>()?;
        }
        Ok(ticks / TICKS)
    }

    /// Runs `dnsperf` for so many seconds; what it wrote.
    fn dnsperf(&self, seconds: &str, more: &[&str]) -> Result<String, Failed> {
        let questions = self.folder.path().join("questions");
        let port = PORT.to_string();
        let mut command = Command::new("taskset");
        command.args(["-c", "0", "dnsperf", "-s", "127.0.0.1", "-p", &port, "-l", seconds, "-q", "64"]);
        command.args(["-c", "8", "-T", "1", "-t", "1", "-d"]).arg(questions).args(more);
        let output = self.netns.run(|| command.output())??;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Some fork; all end on this signal to the first.
        let pid = nix::unistd::Pid::from_raw(self.child.id().cast_signed());
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        let _ = self.child.wait();
    }
}

fn measure(server: &Server) -> Result<Figures, Failed> {
    let running = Running::start(server)?;
    let questions: Vec<String> = (0..NAMES_FEW).map(|number| format!("{} A\n", name(number))).collect();
    fs::write(running.folder.path().join("questions"), questions.concat())?;
    if server.0 == OURS {
        tell_server(&running.folder.path().join("control"), Ipv4Addr::LOCALHOST)?;
    }
    running.answers()?;
    running.dnsperf("1", &[])?;
    let before = running.cpu()?;
    let said = running.dnsperf("2", &[])?;
    let used = running.cpu()? - before;
    let answered = said.lines().find_map(|line| line.trim().strip_prefix("Queries completed:"));
    let answered = answered.and_then(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
    let answered = answered.filter(|answered| *answered > 0.0).ok_or("dnsperf got no answers")?;
    let said = running.dnsperf("1", &["-Q", "20000", "-v"])?;
    // `> NOERROR NAME TYPE SECONDS`, one line an answer.
    let seconds =
        said.lines().filter(|line| line.starts_with('>')).filter_map(|line| line.split(' ').next_back());
    let mut times: Vec<f64> = seconds.filter_map(|text| text.parse().ok()).collect();
    times.sort_by(f64::total_cmp);
    let p99 = times.get(times.len() * 99 / 100).copied().ok_or("dnsperf told no times")?;
    Ok(Figures { cpu: used / answered * 1e6, p99: p99 * 1e6 })
}

/// A command on the CPU that the questions do not come from.
fn on_cpu(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("taskset");
    command.args(["-c", "1"]).arg(program);
    command
}

fn mesh(folder: &Path) -> Result<Command, Failed> {
    let mut command = on_cpu(crate::lab::binary("meshd")?);
    command.args(["dns-server", "--listen", &format!("127.0.0.1:{PORT}")]);
    command.arg("--control").arg(folder.join("control")).arg("--state").arg(folder.join("state"));
    Ok(command)
}

/// Lines about every name.
fn lines(line: impl Fn(String, Ipv4Addr) -> String) -> String {
    (0..NAMES_FEW).map(|number| line(name(number), address(number)) + "\n").collect()
}

fn zone_file(folder: &Path) -> Result<(), Failed> {
    let names = lines(|name, address| format!("{name}. 60 IN A {address}"));
    let start = "bench. 60 IN SOA ns.bench. hostmaster.bench. 1 60 60 60 60\nbench. 60 IN NS ns.bench.\n\
                 ns.bench. 60 IN A 127.0.0.1\n";
    Ok(fs::write(folder.join("zone"), format!("{start}{names}"))?)
}

fn knot(folder: &Path) -> Result<Command, Failed> {
    zone_file(folder)?;
    let here = folder.display();
    let config = format!(
        "server:\n  listen: 127.0.0.1@{PORT}\n  rundir: {here}\n  udp-workers: 1\n  tcp-workers: 1\n  \
         background-workers: 1\ndatabase:\n  storage: {here}\nzone:\n  - domain: bench.\n    file: {here}/zone\n"
    );
    fs::write(folder.join("config"), config)?;
    let mut command = on_cpu("knotd");
    command.arg("-c").arg(folder.join("config"));
    Ok(command)
}

fn nsd(folder: &Path) -> Result<Command, Failed> {
    zone_file(folder)?;
    let here = folder.display();
    let config = format!(
        "server:\n  ip-address: 127.0.0.1@{PORT}\n  server-count: 1\n  username: \"\"\n  zonesdir: {here}\n  \
         pidfile: {here}/pid\n  zonelistfile: {here}/list\n  xfrdfile: {here}/state\n  database: \"\"\n\
         remote-control:\n  control-enable: no\nzone:\n  name: bench\n  zonefile: zone\n"
    );
    fs::write(folder.join("config"), config)?;
    let mut command = on_cpu("nsd");
    command.arg("-d").arg("-c").arg(folder.join("config"));
    Ok(command)
}

fn unbound(folder: &Path) -> Result<Command, Failed> {
    let names = lines(|name, address| format!("  local-data: \"{name}. 60 IN A {address}\""));
    let here = folder.display();
    let config = format!(
        "server:\n  interface: 127.0.0.1@{PORT}\n  do-daemonize: no\n  use-syslog: no\n  chroot: \"\"\n  \
         username: \"\"\n  directory: \"{here}\"\n  pidfile: \"{here}/pid\"\n  num-threads: 1\n  \
         local-zone: \"bench.\" static\n{names}remote-control:\n  control-enable: no\n"
    );
    fs::write(folder.join("config"), config)?;
    let mut command = on_cpu("unbound");
    command.arg("-d").arg("-c").arg(folder.join("config"));
    Ok(command)
}

fn dnsmasq(folder: &Path) -> Result<Command, Failed> {
    fs::write(folder.join("hosts"), lines(|name, address| format!("{address} {name}")))?;
    let mut command = on_cpu("dnsmasq");
    command.args(["-k", "-C", "/dev/null", "--no-resolv", "--no-hosts", "--local=/bench/", "--user=root"]);
    command.args(["--listen-address=127.0.0.1", "--bind-interfaces", "--cache-size=10000"]);
    command.arg(format!("--port={PORT}")).arg(format!("--pid-file={}", folder.join("pid").display()));
    command.arg(format!("--addn-hosts={}", folder.join("hosts").display()));
    Ok(command)
}
