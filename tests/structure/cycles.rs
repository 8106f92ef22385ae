//! Finds import cycles. No file in a cycle can be understood or moved without the others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::modules::{Crate, Use};

/// A strongly connected component of a crate's import graph.
pub struct Cycle {
    /// Number of files in the cycle.
    pub files: usize,
    /// The imports between the files of the cycle.
    imports: Vec<Use>,
}

/// Returns the import cycles of a crate, ordered by file name.
pub fn cycles(read: &Crate) -> Vec<Cycle> {
    let uses = read.uses();
    let mut needed: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for used in &uses {
        needed.entry(&used.from).or_default().insert(&used.to);
    }
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        needed.keys().map(|file| (*file, reach(file, &needed))).collect();
    let leads = |from: &str, to: &str| reached.get(from).is_some_and(|files| files.contains(to));

    let components: BTreeSet<BTreeSet<&str>> = reached
        .iter()
        .map(|(file, others)| {
            others
                .iter()
                .copied()
                .filter(|other| leads(other, file))
                .collect()
        })
        .collect();
    let cycle = |files: &BTreeSet<&str>| {
        let is_inside = |used: &&Use| files.contains(&*used.from) && files.contains(&*used.to);
        Cycle {
            files: files.len(),
            imports: uses.iter().filter(is_inside).cloned().collect(),
        }
    };
    components
        .iter()
        .filter(|files| !files.is_empty())
        .map(cycle)
        .collect()
}

/// Returns the files that `file` imports, directly or transitively.
fn reach<'a>(file: &str, needed: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![file]);
    while let Some(file) = next.pop() {
        for needed in needed.get(file).into_iter().flatten().copied() {
            if reached.insert(needed) {
                next.push(needed);
            }
        }
    }
    reached
}

impl fmt::Display for Cycle {
    /// Writes the number of files in the cycle, followed by lines of the form `IMPORTING_FILE -> IMPORTED_FILE: NAMES`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut edges: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
        for import in &self.imports {
            edges
                .entry((&import.from, &import.to))
                .or_default()
                .push(&import.name);
        }
        writeln!(f, "cycle of {} files", self.files)?;
        edges
            .iter()
            .try_for_each(|((from, to), names)| writeln!(f, "  {from} -> {to}: {}", names.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sources::Sources;

    fn found(files: &[(&str, &str)]) -> Vec<Cycle> {
        cycles(&Crate::read(&Sources::of(files), "src/lib.rs"))
    }

    /// Four files form an import cycle. Each file uses a different import syntax, and all four imports must be
    /// detected.
    #[test]
    fn report_of_import_cycle_contains_each_import() {
        let found = found(&[
            ("src/lib.rs", "mod a; mod b; mod c; mod d; mod outside;"),
            (
                "src/a.rs",
                "use crate::b::{self, B as Other}; pub struct A(Other);",
            ),
            ("src/b.rs", "mod inner; pub use self::inner::*;"),
            ("src/b/inner.rs", "pub struct B; fn f() { crate::c::new() }"),
            ("src/c.rs", "pub fn new() { println!(\"{}\", [super::d::LIMIT]) }"),
            (
                "src/d.rs",
                "use super::a; pub const LIMIT: u8 = 1; fn f(_: Vec<a::A>) {}",
            ),
            ("src/outside.rs", "use crate::a::A; fn f(_: A) {}"),
        ]);
        let reported: Vec<String> = found.iter().map(ToString::to_string).collect();
        let expected = "cycle of 4 files\n  src/a.rs -> src/b/inner.rs: B\n  src/b/inner.rs -> src/c.rs: new\n  \
                        src/c.rs -> src/d.rs: LIMIT\n  src/d.rs -> src/a.rs: A\n";
        assert_eq!(reported, [expected]);
    }

    #[test]
    fn child_may_import_its_parent() {
        let found = found(&[
            ("src/lib.rs", "mod a; mod b;"),
            (
                "src/a.rs",
                "mod x; mod y; use crate::b::B; pub struct A(x::X, B);",
            ),
            (
                "src/a/x.rs",
                "use super::{A, y::Y}; pub struct X(Y); fn f(_: A) {}",
            ),
            ("src/a/y.rs", "use super::A; pub struct Y; fn f(_: A) {}"),
            ("src/b.rs", "pub struct B; fn f(_: crate::a::A) {}"),
        ]);
        assert_eq!(
            found.iter().map(|cycle| cycle.files).collect::<Vec<_>>(),
            [2],
            "only a.rs and b.rs"
        );
    }

    #[test]
    fn reexport_creates_module_cycle_only_if_parent_module_uses_the_item() {
        let with_parent = |parent| {
            found(&[
                ("src/lib.rs", "mod a; mod b;"),
                ("src/a.rs", parent),
                ("src/a/x.rs", "pub struct X(crate::b::B);"),
                ("src/b.rs", "pub struct B(crate::a::A);"),
            ])
        };
        let reexported = with_parent("mod x; pub use x::X; pub struct A;");
        assert!(reexported.is_empty(), "{}", reexported[0]);
        let used = with_parent("mod x; pub use x::X; pub struct A(Box<X>);");
        assert_eq!(used.iter().map(|cycle| cycle.files).collect::<Vec<_>>(), [3]);
    }

    /// The cycle check must not count test modules or re-exports as imports. It must also ignore a variable or external
    /// module that has the same name as a file.
    #[test]
    fn no_import_cycle_is_reported_for_crate_that_has_none() {
        let found = found(&[
            (
                "src/lib.rs",
                "pub mod a; pub mod b; pub mod show; #[cfg(test)] mod tests;",
            ),
            (
                "src/a.rs",
                "use other::b::B; pub struct A; fn f() { let b = 1; g(b) } #[cfg(test)] mod t { use crate::b::B; }",
            ),
            ("src/b.rs", "use crate::show::A; pub struct B(A);"),
            ("src/show.rs", "pub use crate::a::A; pub use crate::b::B;"),
            ("src/tests.rs", "use crate::b::B; use crate::a::A;"),
        ]);
        assert!(found.is_empty(), "{}", found[0]);
    }
}
