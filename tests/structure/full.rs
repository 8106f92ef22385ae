//! Tests the scripts of `make test-full` in a scratch repository.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

/// Each of these parts prints its name, and then runs the file with that name in `target`.
const PARTS: &str = r#"work() { echo "ran $1"; [ ! -e "target/$1" ] || source "target/$1"; true; }
for name in a b c; do part $name work $name; done"#;

struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let repository = Self(TempDir::new().unwrap());
        assert!(
            Command::new("git")
                .args(["init", "-q"])
                .arg(repository.0.path())
                .status()
                .unwrap()
                .success()
        );
        repository.write(".gitignore", "target");
        repository.write("tests/full/run", include_str!("../full/run"));
        repository.write("tests/full/parts.sh", PARTS);
        repository.write(
            "tests/upgrade/previous-release",
            include_str!("../upgrade/previous-release"),
        );
        repository
    }

    fn write(&self, path: impl AsRef<Path>, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn bash(&self, arguments: &[&str]) -> Output {
        let mut bash = Command::new("bash");
        bash.args(arguments)
            .current_dir(&self.0)
            .env_remove("CARGO_TARGET_DIR")
            .env_remove("MESH_BIN");
        bash.output().unwrap()
    }

    /// Runs `parts`, or all parts if the list is empty. Summarises the parts that ran, the table and the exit code.
    fn run(&self, parts: &[&str]) -> String {
        let output = self.bash(&[&["tests/full/run"], parts].concat());
        let text = String::from_utf8(output.stdout).unwrap();
        let ran: String = text
            .lines()
            .filter_map(|line| line.strip_prefix("ran "))
            .collect();
        let rows = text.lines().filter(|line| line.starts_with(['a', 'b', 'c']));
        let results: Vec<&str> = rows.filter_map(|row| row.split_whitespace().nth(1)).collect();
        format!("{ran}: {}: {}", results.join(" "), output.status.code().unwrap())
    }
}

#[test]
fn run_continues_after_failure_and_repeats_only_failed_part() {
    let repository = Repository::new();
    repository.write("target/b", "false");
    assert_eq!(repository.run(&[]), "abc: passed FAILED passed: 1");
    repository.write("target/b", "");
    assert_eq!(repository.run(&[]), "b: passed passed passed: 0");
}

#[test]
fn interrupted_run_resumes_with_interrupted_part() {
    let repository = Repository::new();
    repository.write("target/b", "kill $$");
    assert_eq!(repository.run(&[]), "ab: passed pending pending: 130");
    repository.write("target/b", "");
    assert_eq!(repository.run(&[]), "bc: passed passed passed: 0");
}

#[test]
fn results_count_only_for_unchanged_tree() {
    let repository = Repository::new();
    repository.write("target/b", "touch new.rs");
    assert_eq!(repository.run(&[]), "ab: passed pending pending: 1");
    assert_eq!(repository.run(&[]), "abc: passed passed passed: 0");
}

#[test]
fn skipped_and_unknown_parts_are_not_reported_as_passed() {
    let repository = Repository::new();
    repository.write("target/b", "skip reason");
    assert_eq!(repository.run(&["b"]), "b: skipped: 0");
    assert_eq!(repository.run(&["a", "typo"]), ": : 64");
}

#[test]
fn upgrade_starts_from_older_release_only() {
    let repository = Repository::new();
    repository.write("Cargo.toml", "version = \"1.11.0\"\n");
    for (recorded, expected) in [
        ("1.11.0", ""),
        ("1.12.0", ""),
        ("1.9.0", "1.9.0"),
        ("1.10.0", "1.10.0"),
    ] {
        repository.write(format!("tests/formats/{recorded}/commit"), recorded);
        let output = repository.bash(&["tests/upgrade/previous-release"]);
        assert!(
            output.status.success() && output.stdout == expected.as_bytes(),
            "{recorded}: {output:?}"
        );
    }
}
