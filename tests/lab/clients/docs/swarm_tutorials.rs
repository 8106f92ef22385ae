//! Replays transcripts of Swarm tutorials on local test clusters, and checks that tables, states and messages match
//! Swarm's.
//!
//! Most transcripts use `meshctl` instead of `docker`, and the built-in images instead of the tutorial's images. The
//! transcripts about containers also run with the real Docker CLI. They use locally built images that are named like
//! the tutorial's images.

use std::process::Command;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::harness::{Lab, TIMEOUT, bin, in_docker};
use crate::support::images::IMAGE_SCRIPT_DIR;
use crate::support::terminal::{self, TerminalOutput};
use crate::support::tutorial::compare::compare;
use crate::support::tutorial::pattern::{Bindings, fill};
use crate::support::tutorial::transcript::{Step, Transcript, Who, words};

/// The directory of the transcripts and of the files that their commands use.
const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/clients/docs/swarm_tutorials");

/// Subcommands that are retried until their output matches, because the cluster converges asynchronously.
const RETRIED_COMMANDS: [&str; 6] = ["ls", "ps", "inspect", "info", "logs", "exec"];

/// The CLI with which the test runs the `docker` commands of a tutorial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Meshctl,
    Docker,
}

struct Replay {
    lab: Lab,
    client: Client,
    bound: Bindings,
}

fn read(script: &str) -> Transcript {
    Transcript::parse(&std::fs::read_to_string(format!("{DIR}/{script}.txt")).unwrap())
}

fn replay(name: &str, script: &str) {
    let script = read(script);
    Replay::new(Lab::up(name, script.nodes)).play(&script);
}

/// Builds `images` and replays a transcript with meshctl and then with the Docker CLI. Both runs use the same test
/// cluster, so the transcript must clean up after itself.
fn replay_twice(name: &str, script: &str, images: &[&str]) {
    let script = read(script);
    let mut replay = Replay::new(Lab::up(name, script.nodes));
    replay.import_images(images);
    for client in [Client::Meshctl, Client::Docker] {
        println!("--- {client:?}");
        replay.client = client;
        replay.play(&script);
    }
}

impl Replay {
    fn new(lab: Lab) -> Self {
        Self {
            lab,
            client: Client::Meshctl,
            bound: Bindings::new(),
        }
    }

    /// Builds the named tutorial images and imports them on node n1.
    fn import_images(&self, images: &[&str]) {
        let begun = Instant::now();
        self.lab
            .shell(IMAGE_SCRIPT_DIR, &format!("./images {}", images.join(" ")))
            .ok();
        println!("{:>5} ms  images", begun.elapsed().as_millis());
    }

    fn play(&mut self, script: &Transcript) {
        self.bound = [("disk".to_owned(), self.lab.disk(1).display().to_string())].into();
        for step in &script.steps {
            let begun = Instant::now();
            self.run_step(step);
            println!(
                "{:>5} ms  {:?} {}",
                begun.elapsed().as_millis(),
                step.who,
                step.command
            );
        }
    }

    fn run_step(&mut self, step: &Step) {
        let words = words(&fill(&step.command, &self.bound));
        if words[0] == "kill" {
            return self.kill(&words[1]);
        }
        let can_retry = words.iter().any(|word| RETRIED_COMMANDS.contains(&word.as_str()));
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let shown = self.run(step.who, &words, step.input.as_deref());
            let Err(difference) = self.compare(step, &shown) else {
                return;
            };
            assert!(
                can_retry && Instant::now() < deadline,
                "line {}: {}\n{difference}\n--- expected\n{}\n--- actual ({:?})\n{}",
                step.line,
                step.command,
                step.prints.join("\n"),
                shown.code,
                shown.lines.join("\n"),
            );
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }

    fn run(&self, who: Who, words: &[String], input: Option<&str>) -> TerminalOutput {
        let Who::Node(node) = who else {
            // Run `lab`, the tool that manages the test cluster, without a terminal. The processes that `lab` starts
            // outlive it and would keep the terminal open.
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let ran = self.lab.lab(&words);
            return TerminalOutput {
                code: Some(ran.code),
                lines: ran.stdout.lines().map(str::to_owned).collect(),
            };
        };
        let program = match (words[0].as_str(), self.client) {
            ("docker", Client::Docker) => "docker".into(),
            ("docker" | "meshctl", _) => bin().join("meshctl"),
            _ => panic!("{words:?}"),
        };
        let mut command = Command::new(program);
        command
            .arg("-H")
            .arg(format!("unix://{}", self.lab.socket(node).display()))
            .args(&words[1..]);
        // Swarm's tables have one line per row, whatever their width.
        command.current_dir(DIR).env("COLUMNS", "250");
        match input {
            Some(keys) if words.iter().any(|word| word == "-it") => terminal::run_typed(command, keys),
            input => terminal::run(command, input),
        }
    }

    fn compare(&mut self, step: &Step, shown: &TerminalOutput) -> Result<(), String> {
        if (shown.code == Some(0)) == step.fails {
            return Err(format!("unexpected exit code {:?}", shown.code));
        }
        let mut bound = self.bound.clone();
        compare(&step.prints, &shown.lines, &mut bound)?;
        self.bound = bound;
        Ok(())
    }

    /// Kills the process of the task in `slot`, given as `SERVICE.SLOT`.
    fn kill(&self, slot: &str) {
        let (service, slot) = slot.rsplit_once('.').unwrap();
        let slot: u64 = slot.parse().unwrap();
        let tasks = self.lab.running(service);
        let task = tasks
            .iter()
            .find(|task| task.value["Slot"] == slot)
            .expect("no running task in this slot");
        kill(Pid::from_raw(i32::try_from(task.pid).unwrap()), Signal::SIGKILL).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn tutorial_on_updates_and_rollbacks_works() {
    replay("seed-1", "deploy");
}

#[test]
#[ignore = "slow"]
fn tutorial_on_scaling_and_draining_nodes_works() {
    replay("seed-2", "life");
}

#[test]
#[ignore = "slow"]
fn tutorial_on_service_options_and_secrets_works() {
    replay("seed-3", "settings");
}

#[test]
#[ignore = "slow"]
fn tutorial_on_cluster_membership_and_node_failure_works() {
    replay("seed-4", "swarm");
}

#[test]
#[ignore = "slow"]
fn tutorial_on_creating_a_first_service_works() {
    replay("seed-5", "first");
}

#[test]
#[ignore = "slow"]
fn tutorial_on_containers_works_with_meshctl_and_docker() {
    replay_twice("seed-6", "containers", &["alpine", "mysql", "registry"]);
}

#[test]
#[ignore = "slow"]
fn standalone_container_tutorial_works_with_meshctl_and_docker() {
    in_docker(|| replay_twice("seed-7", "run", &["mysql"]));
}
