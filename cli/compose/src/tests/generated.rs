//! Compares `stack config` with the real `docker-compose config` on generated projects.
//!
//! [`canonical`] removes the differences that `docs/concepts/compose-dialects.md` lists. Keep the two in step.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use rand::prelude::*;
use serde_json::json;

use super::*;
use crate::reader::{Reader, child, is_blank};

/// Number of projects that both programs must accept.
const PROJECTS: usize = 1000;

const SHELL: [(&str, &str); 4] = [
    ("SHELL_SET", "shell"),
    ("EMPTY", ""),
    ("HOME", "/home/me"),
    ("COMPOSE_PROFILES", "enabled"),
];

const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

/// The service keys with lists in which an item can override a different item.
const KEYED_LISTS: &str =
    "build configs deploy devices environment labels ports secrets sysctls tmpfs volumes";

static VALUES: LazyLock<String> = LazyLock::new(|| {
    fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/generated.txt")).unwrap()
});

/// A key and its possible values.
type Choices = (&'static str, Vec<&'static str>);

fn choices(section: &str) -> Vec<Choices> {
    let lines = VALUES
        .lines()
        .skip_while(|line| *line != format!("[{section}]"))
        .skip(1);
    let rows = lines.map_while(|line| line.split_once(" | "));
    rows.map(|(key, values)| (key, values.split(" | ").collect()))
        .collect()
}

struct Generator {
    rng: StdRng,
    /// The service keys of this project. All files use the same few keys, so that they override each other often.
    keys: Vec<Choices>,
}

impl Generator {
    fn pick<'a>(&mut self, values: &[&'a str]) -> &'a str {
        values.choose(&mut self.rng).unwrap()
    }

    /// Returns a line for each of the `keys` with the probability `share`.
    fn entries(&mut self, keys: &[Choices], share: f64, separators: &[&str]) -> Vec<String> {
        let entry = |(key, values): &Choices| {
            let (separator, value) = (self.pick(separators), self.pick(values));
            let is_typed = !value.starts_with(['[', '{', '\'']) && separator.contains("!override");
            let separator = if is_typed || *key == "image" {
                ": "
            } else {
                separator
            };
            self.rng
                .random_bool(share)
                .then(|| format!("{key}{separator}{value}"))
        };
        keys.iter().filter_map(entry).collect()
    }

    /// Returns a service that may extend one of the `parents`.
    fn service(&mut self, parents: &[&str]) -> String {
        let separators = [vec![": "; 10], vec![": !override ", ": !reset "]].concat();
        let mut entries = self.entries(&self.keys.clone(), 0.55, &separators);
        // Compose drops an item that repeats an earlier one, even if another item has overridden the earlier one.
        for (key, values) in self
            .keys
            .iter_mut()
            .filter(|(key, _)| KEYED_LISTS.split(' ').any(|it| it == *key))
        {
            values.retain(|value| {
                !entries
                    .iter()
                    .any(|entry| entry.starts_with(*key) && entry.ends_with(value))
            });
        }
        self.keys.retain(|(_, values)| !values.is_empty());
        if !entries.iter().any(|entry| entry.starts_with("image")) {
            entries.push("image: app".to_owned());
        }
        if !parents.is_empty() && self.rng.random() {
            entries.push(format!("extends: {}", self.pick(parents)));
        }
        format!("{{{}}}", entries.join(", "))
    }

    fn resources(&mut self, share: f64) -> String {
        let section = |name| {
            format!(
                "{name}: {{{}}}\n",
                self.entries(&choices(name), share, &[": "]).join(", ")
            )
        };
        RESOURCES.map(section).concat()
    }

    fn files(&mut self) -> BTreeMap<String, String> {
        let outer = "{file: sub/common.yml, service: common}";
        let base = format!(
            "{}\n{}\nservices:\n  db: {{image: db}}\n  parent: {}\n  web: {}\n{}",
            self.pick(&["", "name: shop", "name: 'shop${TAG}'", "version: '2.4'"]),
            self.pick(&["", "include: [sub/included.yml]"]),
            self.service(&[outer]),
            self.service(&["parent", outer]),
            self.resources(1.0),
        );
        let other = "{file: sub/common.yml, service: other}";
        let mut over = format!(
            "services:\n  web: {}\n{}",
            self.service(&[other]),
            self.resources(0.6)
        );
        if self.rng.random() {
            let (service, alias) = (self.service(&[]), self.pick(&["web: *a", "parent: {<<: *a}"]));
            over = format!("{over}---\nx-a: &a {service}\nservices:\n  {alias}\n");
        }
        let common = format!(
            "services:\n  root: {}\n  other: {}\n  common: {}\n",
            self.service(&[]),
            self.service(&[]),
            self.service(&["root"])
        );
        let included = format!(
            "services:\n  {}: {}\n",
            self.pick(&["extra", "parent"]),
            self.service(&[])
        );
        let files = [
            ("base.yml", base),
            ("over.yml", over),
            ("sub/common.yml", common),
            ("sub/included.yml", included.replace("A: null, ", "")),
        ];
        let mut files = BTreeMap::from(files.map(|(name, text)| (name.to_owned(), text)));
        for dir in ["", "sub/"] {
            for name in [".env", "a.env", "b.env"] {
                let mut lines = self.entries(&choices("variables"), 0.5, &["=", "=", " = ", ": "]);
                lines.push(self.pick(&["# comment", "", "EMPTY", "B"]).to_owned());
                lines.shuffle(&mut self.rng);
                files.insert(format!("{dir}{name}"), lines.join("\n") + "\n");
            }
            for (name, text) in [
                ("raw", "A='$B'\nR="),
                ("labels", "a=file\nd="),
                ("more-labels", "d=more\ne="),
            ] {
                files.insert(format!("{dir}{name}.env"), format!("{text}{dir}\n"));
            }
        }
        files
    }
}

fn stack_config(dir: &Path, env_files: &[PathBuf], name: Option<&str>) -> Result<String, ComposeError> {
    let mut context = LoadContext {
        variables: SHELL
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        read: |path| fs::read(path),
        stat: |path| {
            path.is_file().then_some(FileInfo {
                size: 1,
                mode: 0o644,
                uid: 0,
                gid: 0,
            })
        },
        project_name: name.map(str::to_owned),
        ..LoadContext::new(dir)
    };
    context.add_env_files(env_files)?;
    let source = |name: &str| SourceFile {
        name: name.into(),
        text: fs::read_to_string(dir.join(name)).unwrap(),
    };
    Ok(Compose::read(&["base.yml", "over.yml"].map(source), &context, true)?.to_yaml())
}

fn compose_config(dir: &Path, env_files: &[PathBuf], name: Option<&str>) -> Result<String, String> {
    let cache =
        std::env::var("XDG_CACHE_HOME").unwrap_or_else(|_| std::env::var("HOME").unwrap() + "/.cache");
    let output = Command::new(format!("{cache}/mesh/tools/compose/bin/docker-compose"))
        .args(
            env_files
                .iter()
                .map(|path| format!("--env-file={}", path.display())),
        )
        .args(name.map(|name| format!("--project-name={name}")))
        .args(["-f", "base.yml", "-f", "over.yml", "config"])
        .current_dir(dir)
        .env_clear()
        .envs(SHELL)
        .output()
        .expect("docker-compose is missing; run `.ci/setup clients`");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

/// Parses the output of either program, and converts its units. It does not merge or resolve anything.
fn parsed(text: &str) -> Value {
    let mut reader = Reader {
        variables: None,
        dialect: Dialect::Swarm,
        budget: &Budget::default(),
        warnings: Vec::new(),
    };
    let document = yaml::parse(text, Dialect::Swarm).unwrap().remove(0);
    let mut file = reader
        .read(&Shape::Mapping(&FILE_KEYS), &document.value, "")
        .expect(text);
    // The reader drops blank values, but an empty entrypoint differs from none.
    for (name, service) in file["services"].as_object_mut().unwrap() {
        service["entrypoint"] = document.value["services"][name]["entrypoint"].clone();
    }
    file
}

/// Removes the documented differences from the value at `path`. Returns `false` if nothing remains of the value.
fn canonical(path: &[&str], value: &mut Value, project: &str) -> bool {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, value| canonical(&[path, &[name]].concat(), value, project));
        }
        Value::Array(items) => items.retain_mut(|item| canonical(path, item, project)),
        _ => {}
    }
    match path {
        ["name" | "x-a"] | ["networks", "default"] => false,
        ["services", _, rest @ ..] => canonical_service(rest, value),
        [_, name, "name"] => *value != format!("{project}_{name}"),
        [_] => !is_blank(value),
        _ => true,
    }
}

fn canonical_service(path: &[&str], value: &mut Value) -> bool {
    match (path, &mut *value) {
        (["extra_hosts"], Value::Array(hosts)) => hosts.sort_by_key(Value::to_string),
        (["healthcheck"], check) if check["disable"] == true => *check = json!({"disable": true}),
        (["devices"], Value::String(text)) if !text.contains(':') => *text = format!("{text}:{text}:rwm"),
        (["secrets"], Value::Object(secret)) => {
            let target = format!("/run/secrets/{}", secret["source"].as_str().unwrap());
            secret.entry("target").or_insert(target.into());
        }
        (["networks", _], Value::Null) => *value = json!({}),
        _ => {}
    }
    match path {
        ["profiles" | "label_file"] | ["volumes", CLIENT_PATH_KEY] | ["depends_on", _, "restart"] => false,
        ["networks"] => *value != json!({"default": {}}),
        ["build", "dockerfile"] => value != "Dockerfile",
        ["build", "context"] => !value.as_str().unwrap().ends_with("My.App"),
        ["ports", "mode"] => value != "ingress",
        ["ports", "protocol"] => value != "tcp",
        ["depends_on", _, "required"] | ["volumes", "bind", "create_host_path"] => *value != true,
        ["volumes", "bind" | "volume"] => !is_blank(value),
        _ => true,
    }
}

/// Returns the dotted path and both values of each field in which `one` and `other` differ. A missing field is null.
fn between<'a>(path: &str, one: &'a Value, other: &'a Value) -> Vec<(String, &'a Value, &'a Value)> {
    let (Value::Object(ones), Value::Object(others)) = (one, other) else {
        return vec![(path.to_owned(), one, other)];
    };
    let names: BTreeSet<_> = ones
        .keys()
        .chain(others.keys())
        .filter(|it| ones.get(*it) != others.get(*it))
        .collect();
    names
        .into_iter()
        .flat_map(|name| between(&child(path, name), &one[name], &other[name]))
        .collect()
}

/// Describes each difference between the two outputs.
fn compare(ours: &str, theirs: &str) -> Vec<String> {
    let (mut ours, mut theirs) = (parsed(ours), parsed(theirs));
    let project = theirs["name"].as_str().unwrap().to_owned();
    // Compose omits the resources that no service uses.
    for section in RESOURCES {
        ours[section]
            .as_object_mut()
            .into_iter()
            .for_each(|it| it.retain(|name, _| theirs[section].get(name).is_some()));
    }
    canonical(&[], &mut ours, &project);
    canonical(&[], &mut theirs, &project);
    let found = between("", &ours, &theirs);
    found
        .iter()
        .map(|(path, ours, theirs)| format!("{path}: {ours}, but Compose has {theirs}"))
        .collect()
}

#[test]
#[ignore = "needs docker-compose"]
fn generated_projects_match_docker_compose() {
    let (mut compared, mut failures) = (0, Vec::new());
    for seed in 0.. {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut keys = choices("service");
        keys.retain(|(key, _)| rng.random_bool(if key.starts_with("env") { 0.7 } else { 0.25 }));
        let (name, has_env_files) = (rng.random_bool(0.3).then_some("given"), rng.random_bool(0.3));
        let mut temp = tempfile::Builder::new()
            .prefix("generated-compose")
            .tempdir()
            .unwrap();
        let dir = temp.path().join("My.App");
        fs::create_dir_all(dir.join("sub")).unwrap();
        for (name, text) in (Generator { rng, keys }).files() {
            fs::write(dir.join(name), text).unwrap();
        }
        let env_files = if has_env_files {
            vec![dir.join(".env"), dir.join("b.env")]
        } else {
            Vec::new()
        };
        let problems = match (
            stack_config(&dir, &env_files, name),
            compose_config(&dir, &env_files, name),
        ) {
            (Ok(ours), Ok(theirs)) => {
                compared += 1;
                compare(&ours, &theirs)
            }
            (ours, theirs) => vec![format!("{:?}, but Compose has {:?}", ours.err(), theirs.err())],
        };
        if !problems.is_empty() {
            temp.disable_cleanup(true);
            failures.push(format!(
                "seed {seed} in {}:\n{}",
                dir.display(),
                problems.join("\n")
            ));
        }
        if compared == PROJECTS || failures.len() == 20 {
            break;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
