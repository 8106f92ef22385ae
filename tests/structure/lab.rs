//! Checks that the files of the lab tests share code only through `tests/lab/support`.

use syn::Item;

use crate::paths::{self, Path};
use crate::sources::Sources;

/// Returns one message for each path that leads from a lab file to another lab file outside of `support`.
pub fn forbidden_imports(sources: &Sources) -> Vec<String> {
    let mut found = Vec::new();
    for (file, text) in sources.rust_files() {
        let Some(module) = module_of(file) else { continue };
        let items = syn::parse_file(text).unwrap().items;
        for path in named_paths(&items, &module) {
            let is_shared = path.first().is_some_and(|first| first == "support");
            let is_own = path.starts_with(&module) && !enters_child(sources, &module, &path);
            if !is_shared && !is_own {
                found.push(format!("{file}: {}", path.join("::")));
            }
        }
    }
    found
}

/// Returns the module path of a file of the lab tests, or `None` for any other file.
fn module_of(file: &str) -> Option<Path> {
    match file.strip_prefix("tests/lab/")?.strip_suffix(".rs")? {
        "main" => Some(Path::new()),
        name => Some(name.split('/').map(str::to_owned).collect()),
    }
}

/// Returns whether `path`, which starts with `module`, continues into a submodule that has its own file.
fn enters_child(sources: &Sources, module: &[String], path: &[String]) -> bool {
    path.get(..=module.len())
        .is_some_and(|child| sources.contains(&format!("tests/lab/{}.rs", child.join("/"))))
}

/// Returns the paths that the `items` of `module` refer to, relative to the crate root.
fn named_paths(items: &[Item], module: &[String]) -> Vec<Path> {
    let mut found = Vec::new();
    for item in items {
        let named: Vec<Path> = match item {
            Item::Use(item) => paths::imports(item)
                .into_iter()
                .map(|import| import.path)
                .collect(),
            Item::Mod(item) => {
                if let Some((_, items)) = &item.content {
                    found.extend(named_paths(items, &[module, &[item.ident.to_string()]].concat()));
                }
                continue;
            }
            // A single name is a variable, or an import that has been checked already.
            item => paths::named_by(item)
                .into_iter()
                .filter(|path| path.len() > 1)
                .collect(),
        };
        found.extend(named.iter().map(|path| absolute(module, path)));
    }
    found
}

/// Converts `path`, which appears in `module`, to a path from the crate root. Treats the name of another crate as an
/// item of `module`.
fn absolute(module: &[String], path: &[String]) -> Path {
    let mut absolute = module.to_vec();
    for segment in path {
        match segment.as_str() {
            "crate" => absolute.clear(),
            "super" => absolute.truncate(absolute.len().saturating_sub(1)),
            "self" => {}
            _ => absolute.push(segment.clone()),
        }
    }
    absolute
}

#[test]
fn imports_of_lab_files_outside_support_are_reported() {
    let allowed =
        "use std::fs; use crate::support::harness::Lab; use self::Kind::A; mod inner { use super::*; }";
    let forbidden = "use super::*; use crate::{dns::vip::a, support::b}; fn f() { assert!(super::vip::c()) }";
    let sources = Sources::of(&[
        ("tests/lab/dns.rs", "mod names; mod vip; pub use vip::d;"),
        ("tests/lab/dns/names.rs", forbidden),
        ("tests/lab/dns/vip.rs", allowed),
        (
            "tests/lab/support/harness.rs",
            "use super::call; fn f() { crate::dns::e() }",
        ),
        ("tests/sim/world.rs", "use crate::agent::Agent;"),
    ]);
    let expected = [
        "tests/lab/dns.rs: dns::vip::d",
        "tests/lab/dns/names.rs: dns",
        "tests/lab/dns/names.rs: dns::vip::a",
        "tests/lab/dns/names.rs: dns::vip::c",
        "tests/lab/support/harness.rs: dns::e",
    ];
    assert_eq!(forbidden_imports(&sources), expected);
}
