//! What keeps the code easy to find one's way in: crates and files of a bounded size, files that do not all need
//! one another, and promises whose tests exist.
//!
//! `cargo test -p mesh-tests --test structure` checks only these rules. With `-- --nocapture` it also prints the
//! number of production lines and the import cycles that are within the limit.

#![allow(clippy::unwrap_used, reason = "source that cannot be read fails the test")]

mod cycles;
mod lines;
mod modules;
mod paths;
mod promises;
mod setup;
mod sources;

use std::collections::BTreeMap;

use cycles::{Cycle, cycles};
use modules::Crate;
use sources::Sources;

/// Lines of code that a package may have, comments and tests apart.
const PACKAGE_LINES: usize = 12_000;
/// The package that may have more: everything that is decided without I/O stands together.
const LARGE_PACKAGE: &str = "control/core";
/// Lines that a file may have, comments and tests included, tables apart.
const FILE_LINES: usize = 600;
/// Maximum number of files in an import cycle. `mod` lines and re-exports are not imports.
const CYCLE_FILES: usize = 5;

#[test]
fn no_crate_is_too_large() {
    let sources = Sources::of_repository();
    let mut packages: BTreeMap<&str, usize> = BTreeMap::new();
    for root in sources.crate_roots() {
        let read = Crate::read(&sources, root.file);
        let lines: usize = read.files().into_iter().map(|file| lines::code(sources.text(file))).sum();
        *packages.entry(root.package).or_default() += lines;
    }
    println!("Production lines, without comments, blank lines and tests:");
    for (package, lines) in &packages {
        println!("{lines:>7} {package}");
    }
    println!("{:>7} total", packages.values().sum::<usize>());
    packages.retain(|package, lines| *package != LARGE_PACKAGE && *lines > PACKAGE_LINES);
    assert!(packages.is_empty(), "more than {PACKAGE_LINES} lines of code: {packages:?}");
}

#[test]
fn no_file_is_too_long() {
    let sources = Sources::of_repository();
    let long: BTreeMap<&str, usize> = sources
        .rust_files()
        .map(|(file, text)| (file, lines::outside_of_tables(text)))
        .filter(|(_, lines)| *lines > FILE_LINES)
        .collect();
    assert!(long.is_empty(), "more than {FILE_LINES} lines: {long:?}");
}

#[test]
fn no_import_cycle_is_too_large() {
    let sources = Sources::of_repository();
    let roots = sources.crate_roots();
    let found = roots.iter().flat_map(|root| cycles(&Crate::read(&sources, root.file)));
    let (large, small): (Vec<_>, Vec<_>) = found.partition(|cycle| cycle.files > CYCLE_FILES);
    let print = |cycles: &[Cycle]| cycles.iter().map(ToString::to_string).collect::<String>();
    println!("Import cycles within the limit:\n{}", print(&small));
    assert!(large.is_empty(), "import cycles of more than {CYCLE_FILES} files:\n{}", print(&large));
}

#[test]
fn every_promise_names_a_test_that_exists() {
    let mistakes = promises::mistakes(&Sources::of_repository());
    assert!(mistakes.is_empty(), "{}:\n{}", promises::FILE, mistakes.join("\n"));
}

#[test]
fn who_may_do_what_names_tests_that_exist() {
    let missing = promises::missing_tests(&Sources::of_repository());
    assert!(missing.is_empty(), "{}:\n{}", promises::RIGHTS, missing.join("\n"));
}
