//! Checks the structure of the repository: the sizes of files and import cycles. Also checks that the
//! documentation has no broken links and names only tests that exist.
//!
//! `cargo test --workspace --test structure` checks only these rules. With `-- --nocapture` it also prints the import
//! cycles that are within the limit.

#![allow(clippy::unwrap_used, reason = "an unreadable source file should fail the test")]

mod cycles;
mod formats;
mod full;
mod guarantees;
mod lines;
mod links;
mod modules;
mod paths;
mod reference;
mod setup;
mod sources;

use std::collections::BTreeMap;

use cycles::{Cycle, cycles};
use modules::Crate;
use sources::Sources;

/// Maximum lines in a Rust file, including comments and tests but excluding top-level `const` and `static` items.
const FILE_LINES: usize = 600;
/// Maximum number of files in an import cycle. `mod` lines, re-exports and imports from a parent module
/// do not count.
const CYCLE_FILES: usize = 5;
/// Maximum number of lab tests that `.ci/run` runs.
const LAB_TESTS_IN_CI: usize = 150;

#[test]
fn files_are_within_length_limit() {
    let sources = Sources::of_repository();
    let long: BTreeMap<&str, usize> = sources
        .rust_files()
        .filter(|(_, text)| text.lines().count() > FILE_LINES)
        .map(|(file, text)| (file, lines::outside_of_tables(text)))
        .filter(|(_, lines)| *lines > FILE_LINES)
        .collect();
    assert!(long.is_empty(), "more than {FILE_LINES} lines: {long:?}");
}

#[test]
fn no_import_cycle_contains_too_many_files() {
    let sources = Sources::of_repository();
    let roots = sources.crate_roots();
    let found = roots.iter().flat_map(|root| cycles(&Crate::read(&sources, root)));
    let (large, small): (Vec<_>, Vec<_>) = found.partition(|cycle| cycle.files > CYCLE_FILES);
    let print = |cycles: &[Cycle]| cycles.iter().map(ToString::to_string).collect::<String>();
    println!("Import cycles within the limit:\n{}", print(&small));
    assert!(large.is_empty(), "import cycles of more than {CYCLE_FILES} files:\n{}", print(&large));
}

#[test]
fn documented_guarantees_cite_tests_that_exist() {
    let errors = guarantees::errors(&Sources::of_repository());
    assert!(errors.is_empty(), "{}:\n{}", guarantees::PAGE, errors.join("\n"));
}

/// mdBook omits a page that is not in the table of contents.
#[test]
fn table_of_contents_lists_every_page() {
    let sources = Sources::of_repository();
    let contents = sources.text("docs/SUMMARY.md");
    let pages = sources.markdown_files().filter_map(|(file, _)| file.strip_prefix("docs/"));
    let missing: Vec<_> =
        pages.filter(|it| *it != "SUMMARY.md" && !contents.contains(&format!("]({it})"))).collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:?}");
}

#[test]
fn lab_tests_in_ci_are_within_budget() {
    let sources = Sources::of_repository();
    let files = sources.rust_files().filter(|(file, _)| file.starts_with("tests/lab/"));
    let count = files.flat_map(|(_, text)| guarantees::tests_in(text)).filter(|test| !test.is_long).count();
    assert!(
        (1..=LAB_TESTS_IN_CI).contains(&count),
        "CI has {count} lab tests and time for {LAB_TESTS_IN_CI}; move one to `make test-full` with #[ignore]"
    );
}

/// A renamed lab test would otherwise move from `make test` to `make test-lab` unnoticed.
#[test]
fn nextest_configuration_names_lab_tests_that_exist() {
    let sources = Sources::of_repository();
    for filter in include_str!("../../.config/nextest.toml").split("test(=").skip(1) {
        let (module, test) = filter.split_once(')').unwrap().0.split_once("::").unwrap();
        assert!(
            guarantees::tests_in(sources.text(&format!("tests/lab/{module}.rs")))
                .any(|found| found.name == test && !found.is_long),
            "{module}::{test}"
        );
    }
}

#[test]
fn next_release_patch_applies_cleanly() {
    let mut git = std::process::Command::new("git");
    // Set an invalid `GIT_DIR`, so that git ignores the repository. The tests run as root, and git rejects a repository
    // that another user owns.
    git.args(["apply", "--check", "-C1", "tests/upgrade/next.patch"]).env("GIT_DIR", "/dev/null");
    let output = git.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).output().unwrap();
    assert!(
        output.status.success(),
        "update tests/upgrade/next.patch:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn monitoring_examples_use_only_existing_metrics() {
    let reference = include_str!("../../docs/reference/metrics.md");
    let examples = [
        include_str!("../../docs/examples/monitoring/alerts.yaml"),
        include_str!("../../docs/examples/monitoring/grafana.json"),
    ];
    for text in examples {
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let names: Vec<_> =
            words.filter(|word| word.starts_with("mesh_") || word.starts_with("swarm_")).collect();
        assert!(!names.is_empty());
        for name in names {
            assert!(reference.contains(&format!("| `{}` |", name.trim_end_matches("_bucket"))), "{name}");
        }
    }
}

#[test]
fn markdown_links_resolve() {
    let broken = links::broken(&Sources::of_repository());
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn cited_source_files_exist() {
    let missing = links::missing_source_files(&Sources::of_repository());
    assert!(missing.is_empty(), "references to missing files:\n{}", missing.join("\n"));
}
