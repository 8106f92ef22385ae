//! Checks the structure of the repository: import cycles and the layout of the lab tests. Also checks that
//! the documentation has no broken links and names only tests that exist.
//!
//! `cargo test --workspace --test structure` checks only these rules. With `-- --nocapture` it also prints the import
//! cycles that are within the limit.

#![allow(
    clippy::unwrap_used,
    reason = "an unreadable source file should fail the test"
)]

mod cycles;
mod formats;
mod full;
mod guarantees;
mod lab;
mod links;
mod modules;
mod paths;
mod reference;
mod setup;
mod sources;

use cycles::{Cycle, cycles};
use modules::Crate;
use sources::Sources;

/// Maximum number of files in an import cycle. `mod` lines, re-exports and imports from a parent module
/// do not count.
const CYCLE_FILES: usize = 5;

#[test]
fn no_import_cycle_contains_too_many_files() {
    let sources = Sources::of_repository();
    let roots = sources.crate_roots();
    let found = roots.iter().flat_map(|root| cycles(&Crate::read(&sources, root)));
    let (large, small): (Vec<_>, Vec<_>) = found.partition(|cycle| cycle.files > CYCLE_FILES);
    let print = |cycles: &[Cycle]| cycles.iter().map(ToString::to_string).collect::<String>();
    println!("Import cycles within the limit:\n{}", print(&small));
    assert!(
        large.is_empty(),
        "import cycles of more than {CYCLE_FILES} files:\n{}",
        print(&large)
    );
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
    let pages = sources
        .markdown_files()
        .filter_map(|(file, _)| file.strip_prefix("docs/"));
    let missing: Vec<_> = pages
        .filter(|it| *it != "SUMMARY.md" && !contents.contains(&format!("]({it})")))
        .collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:?}");
}

#[test]
fn lab_tests_import_only_support() {
    let imports = lab::forbidden_imports(&Sources::of_repository());
    assert!(
        imports.is_empty(),
        "move these items to tests/lab/support:\n{}",
        imports.join("\n")
    );
}

/// A folder without a part would never run its ignored tests.
#[test]
fn every_lab_folder_is_part_of_test_full() {
    let parts = include_str!("../full/parts.sh");
    let folders = include_str!("../lab/main.rs")
        .lines()
        .filter_map(|line| line.strip_prefix("mod "));
    for folder in folders.map(|folder| folder.trim_end_matches(';')) {
        assert!(
            parts.contains(&format!(" {folder}::\n")),
            "tests/full/parts.sh has no part for {folder}"
        );
    }
}

/// A renamed lab test would otherwise move from `make test` to `make test-lab` unnoticed.
#[test]
fn nextest_configuration_names_lab_tests_that_exist() {
    let sources = Sources::of_repository();
    for filter in include_str!("../../.config/nextest.toml").split("test(=").skip(1) {
        let (module, test) = filter.split_once(')').unwrap().0.rsplit_once("::").unwrap();
        let file = format!("tests/lab/{}.rs", module.replace("::", "/"));
        assert!(
            guarantees::tests_in(sources.text(&file)).any(|found| found.name == test && !found.is_long),
            "{module}::{test}"
        );
    }
}

#[test]
fn next_release_patch_applies_cleanly() {
    let mut git = std::process::Command::new("git");
    // Set an invalid `GIT_DIR`, so that git ignores the repository. The tests run as root, and git rejects a repository
    // that another user owns.
    git.args(["apply", "--check", "-C1", "tests/upgrade/next.patch"])
        .env("GIT_DIR", "/dev/null");
    let output = git
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .unwrap();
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
        let names: Vec<_> = words
            .filter(|word| word.starts_with("mesh_") || word.starts_with("swarm_"))
            .collect();
        assert!(!names.is_empty());
        for name in names {
            assert!(
                reference.contains(&format!("| `{}` |", name.trim_end_matches("_bucket"))),
                "{name}"
            );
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
    assert!(
        missing.is_empty(),
        "references to missing files:\n{}",
        missing.join("\n")
    );
}
