//! Runs the Compose files of other projects on three nodes, with a probe in place of their images and commands.
//!
//! `MESH_COMPOSE_PROJECTS` names a directory with one subdirectory for each project. In each, the file `compose-files`
//! lists the Compose files in order. The probe's expectations come from the real `docker-compose config`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::support::harness::Lab;
use crate::support::images::copy_program;

/// The start of every probe. `need` repeats a check until it succeeds.
const PRELUDE: &str = r#"PATH=/probe
need() { until "$@"; do echo "waiting for: $*"; sleep 3; done; }
has_sum() { [ "$(md5sum <"$1")" = "$2  -" ]; }
can_run() { echo '#!/probe/sh' >"$1/.run" && chmod +x "$1/.run" && "$1/.run"; }
is_read_only() { ! touch "$1/.written" 2>/dev/null; }
reaches() { [ "$(timeout 5 nc "$1" 19999 </dev/null)" = "$2" ]; }
"#;

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

struct Project<'a> {
    lab: &'a Lab,
    dir: &'a Path,
    /// A temporary directory, which is also the user's home.
    home: &'a Path,
    /// The output of `docker-compose config`.
    model: Value,
}

impl Project<'_> {
    fn services(&self) -> impl Iterator<Item = (&String, &Value)> {
        fields(&self.model["services"])
    }

    fn is_job(&self, name: &str) -> bool {
        self.services()
            .any(|(_, it)| it["depends_on"][name]["condition"] == "service_completed_successfully")
    }

    /// Returns whether the probe writes to `mount`. It never writes to the machine's own directories.
    fn is_written(&self, mount: &Value) -> bool {
        let source = Path::new(text(&mount["source"]));
        let is_own = (source.starts_with(self.dir) || source.starts_with(self.home)) && !source.is_file();
        mount["read_only"] != true && (mount["type"] != "bind" || is_own)
    }

    fn has_file(&self, target: &Path, source: &Path) -> String {
        let sum = self
            .lab
            .shell(self.dir, &format!("md5sum <'{}'", source.display()))
            .ok();
        format!("has_sum '{}' {}", target.display(), &sum[..32])
    }

    fn mount_checks(&self, name: &str, service: &Value) -> Vec<String> {
        let mut checks = Vec::new();
        for mount in items(&service["volumes"]) {
            let (source, target) = (Path::new(text(&mount["source"])), text(&mount["target"]));
            checks.push(match source.is_file() {
                true => self.has_file(Path::new(target), source),
                false if self.is_written(mount) => format!("touch '{target}/.probe-{name}'"),
                false => format!("test -e '{target}'"),
            });
            if source.starts_with(self.dir) {
                let entries = fs::read_dir(source).into_iter().flatten().map(Result::unwrap);
                checks.extend(entries.map(|it| format!("test -e '{target}/{}'", it.file_name().display())));
            }
            checks.extend((mount["read_only"] == true).then(|| format!("is_read_only '{target}'")));
        }
        for entry in items(&service["tmpfs"]).map(text) {
            let target = entry.split(':').next().unwrap();
            checks.push(format!("touch {target}/.probe"));
            checks.extend(
                entry
                    .split([':', ','])
                    .any(|it| it == "exec")
                    .then(|| format!("can_run {target}")),
            );
        }
        for (section, dir) in [("secrets", "/run/secrets"), ("configs", "/")] {
            for file in items(&service[section]) {
                let target = Path::new(dir).join(text(file.get("target").unwrap_or(&file["source"])));
                checks.push(
                    match self.model[section][text(&file["source"])]["file"].as_str() {
                        Some(source) => self.has_file(&target, Path::new(source)),
                        None => format!("test -f '{}'", target.display()),
                    },
                );
            }
        }
        checks
    }

    /// Returns the checks that `service` sees the files of the service `name`, and reaches it by all its names.
    fn peer_checks(&self, service: &Value, name: &str, peer: &Value) -> BTreeSet<String> {
        let mut checks = BTreeSet::new();
        for written in items(&peer["volumes"]).filter(|it| self.is_written(it)) {
            for mount in items(&service["volumes"]).filter(|it| it["source"].is_string()) {
                if let Ok(rest) = Path::new(text(&written["source"])).strip_prefix(text(&mount["source"])) {
                    checks.insert(format!(
                        "test -e '{}/{}/.probe-{name}'",
                        text(&mount["target"]),
                        rest.display()
                    ));
                }
            }
        }
        for (network, options) in fields(&peer["networks"]) {
            if service["networks"].get(network).is_some() && !self.is_job(name) {
                let aliases = items(&options["aliases"])
                    .chain(peer.get("container_name"))
                    .chain(peer.get("hostname"));
                checks.extend(
                    aliases
                        .map(text)
                        .chain([name])
                        .map(|alias| format!("reaches {alias} {name}")),
                );
            }
        }
        checks
    }

    fn probe(&self, name: &str, service: &Value) -> String {
        let (is_job, mut checks) = (self.is_job(name), self.mount_checks(name, service));
        for (other, peer) in self
            .services()
            .filter(|(other, _)| !is_job || service["depends_on"].get(other).is_some())
        {
            checks.extend(self.peer_checks(service, other, peer));
        }
        let checks: Vec<_> = checks.iter().map(|check| format!("need {check}\n")).collect();
        let server = if is_job {
            String::new()
        } else {
            format!("nc -ll -p 19999 -e echo {name} &")
        };
        format!("{PRELUDE}{server}\n{}echo probe passed; wait", checks.concat())
    }

    /// Imports the image with the probes, and writes the override file that selects it.
    fn prepare(&self) {
        let root = self.home.join("root");
        copy_program("/bin/busybox", &root);
        let install =
            "mkdir probe etc; for name in $(busybox --list); do ln -s /bin/busybox probe/$name; done";
        self.lab.shell(&root, install).ok();
        let (mut lines, mut users) = (vec!["services:".to_owned()], BTreeSet::from(["root"]));
        for (name, service) in self.services() {
            fs::write(root.join(format!("probe/{name}.sh")), self.probe(name, service)).unwrap();
            users.extend(
                text(&service["user"])
                    .split(':')
                    .filter(|it| it.starts_with(char::is_alphabetic)),
            );
            lines.push(format!(
                "  {name}: {{image: probe, build: !reset null, command: !reset null, ulimits: {}, \
                 entrypoint: [/probe/sh, /probe/{name}.sh], healthcheck: !override \
                 {{test: [CMD, /probe/true], interval: 10m, start_period: 5m, start_interval: 1s}}}}",
                self.lowered_ulimits(service)
            ));
        }
        for (file, rest) in [("etc/passwd", ":x:0:0::/:/probe/sh\n"), ("etc/group", ":x:0:\n")] {
            fs::write(
                root.join(file),
                users.iter().flat_map(|user| [*user, rest]).collect::<String>(),
            )
            .unwrap();
        }
        fs::write(self.home.join("probe.yml"), lines.join("\n")).unwrap();
        self.lab
            .shell(&root, "tar -c . | meshctl image import - probe")
            .ok();
    }

    /// Returns replacements for the ulimits that this machine cannot grant, for lack of `CAP_SYS_RESOURCE`.
    fn lowered_ulimits(&self, service: &Value) -> Value {
        let refused = fields(&service["ulimits"]).filter(|(name, limit)| {
            let hard = limit.get("hard").unwrap_or(limit);
            self.lab
                .shell(self.dir, &format!("prlimit --{name}={hard} true"))
                .code
                != 0
        });
        refused
            .map(|(name, _)| (name.clone(), json!(4096)))
            .collect::<Map<_, _>>()
            .into()
    }

    /// Waits for every probe to pass, and checks the tasks' variables. Returns the nodes that run tasks.
    fn verify(&self) -> BTreeSet<u8> {
        let (mut nodes, mut shared) = (BTreeSet::new(), Vec::new());
        for (name, service) in self.services() {
            let (name, mut seen) = (format!("p_{}", name.replace('.', "-")), String::new());
            self.lab
                .wait_up_to(Duration::from_mins(1), &format!("the probe of {name}"), || {
                    let log = self.lab.ctl(&["service", "logs", "--raw", &name]).stdout;
                    let last = log.lines().last().unwrap_or_default();
                    if last != "probe passed" && std::mem::replace(&mut seen, last.to_owned()) != last {
                        println!("{name}: {last}");
                    }
                    (last == "probe passed").then_some(())
                });
            for task in self.lab.running(&name) {
                nodes.insert(task.node);
                let actual = fs::read_to_string(format!("/proc/{}/environ", task.pid)).unwrap();
                for (variable, value) in fields(&service["environment"]).filter(|(_, it)| it.is_string()) {
                    let line = format!("{variable}={}", text(value).replace("$$", "$"));
                    assert!(actual.split('\0').any(|it| it == line), "{name} lacks {line}");
                }
                shared.extend(items(&service["volumes"]).map(|mount| (mount, task.node)));
            }
        }
        // The nodes of a lab share the machine's directories, so the probes cannot detect this error.
        for (mount, node) in shared.iter().filter(|(it, _)| it["read_only"] != true) {
            let source = Path::new(text(&mount["source"]));
            let is_split = shared
                .iter()
                .any(|(other, at)| other["source"] == mount["source"] && at != node);
            assert!(
                !(is_split && source.is_absolute() && source.is_dir()),
                "{mount} is on several nodes"
            );
        }
        nodes
    }
}

/// Deploys the project in `dir`. Returns the error if it is refused. Panics if it is accepted but does not work.
fn run(dir: &Path) -> Result<String, String> {
    let (home, lab) = (tempfile::tempdir().unwrap(), Lab::up("projects", 3));
    let shell = |command: &str| {
        let tools = "${XDG_CACHE_HOME:-$HOME/.cache}/mesh/tools/compose/bin";
        lab.shell(
            dir,
            &format!("PATH={tools}:$PATH; HOME={}; {command}", home.path().display()),
        )
    };
    let model = shell("docker-compose -p p $(sed 's/^/-f /' compose-files) config --format json").ok();
    let project = Project {
        lab: &lab,
        dir,
        home: home.path(),
        model: serde_json::from_str(&model).unwrap(),
    };
    project.prepare();
    let objects = || {
        [
            "service ls",
            "network ls",
            "secret ls",
            "config ls",
            "volume ls --cluster",
        ]
        .map(|it| lab.must(it))
    };
    let before = objects();
    let deployed = shell(
        "timeout 240 meshctl stack deploy --detach=false --fill-volumes yes $(sed 's/^/-c /' compose-files) -c ~/probe.yml p",
    );
    if deployed.code == 1 && objects() == before {
        return Err(deployed.stderr.lines().last().unwrap().to_owned());
    }
    assert_eq!(
        deployed.code,
        0,
        "{}\n{}",
        deployed.stderr,
        lab.ctl(&["stack", "ps", "--no-trunc", "p"]).stdout
    );
    Ok(format!(
        "{} services on the nodes {:?}",
        project.services().count(),
        project.verify()
    ))
}

#[test]
#[ignore = "needs other projects' files; see docs/project/testing.md"]
fn projects_run_or_are_refused_before_any_change() {
    let top = std::env::var("MESH_COMPOSE_PROJECTS").expect("MESH_COMPOSE_PROJECTS must name a directory");
    let dirs: BTreeSet<PathBuf> = fs::read_dir(top)
        .unwrap()
        .map(|it| it.unwrap().path().canonicalize().unwrap())
        .collect();
    let (mut running, mut broken) = (0, Vec::new());
    for dir in &dirs {
        match std::panic::catch_unwind(|| run(dir)) {
            Ok(Ok(summary)) => {
                running += 1;
                println!("{} runs: {summary}", dir.display());
            }
            Ok(Err(error)) => println!("{} is refused: {error}", dir.display()),
            Err(_) => broken.push(dir),
        }
    }
    assert!(broken.is_empty(), "accepted but broken: {broken:?}");
    assert!(
        running > 0 && running * 10 >= dirs.len() * 9,
        "only {running} of {} projects run",
        dirs.len()
    );
}
