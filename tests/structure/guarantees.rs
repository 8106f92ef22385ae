//! Checks that every table row in `docs/project/guarantees.md` has a unique ID and links to tests that exist.

use std::collections::BTreeSet;

use crate::links::resolve;
use crate::sources::Sources;

/// The path of the guarantees page, relative to the repository root.
pub const PAGE: &str = "docs/project/guarantees.md";

/// Checks the table in `docs/project/guarantees.md`, and returns one message for each error. Each row must have a
/// unique ID and must link to tests that exist.
pub fn errors(sources: &Sources) -> Vec<String> {
    let mut ids = BTreeSet::new();
    let mut errors = Vec::new();
    for Row { id, tests } in sources.text(PAGE).lines().filter_map(Row::parse) {
        if !ids.insert(id) {
            errors.push(format!("{id}: duplicate ID"));
        }
        if tests.is_empty() {
            errors.push(format!(
                "{id}: the row has no test; add one as [name](../../path/to/file.rs)"
            ));
        }
        for (name, target) in tests {
            let file = resolve(PAGE, target).unwrap_or_else(|| target.to_owned());
            if !(sources.contains(&file) && has_test(sources.text(&file), name)) {
                let found = sources.rust_files().find(|(_, text)| has_test(text, name));
                let hint = found.map_or(" or any other file".into(), |(file, _)| format!(" but in {file}"));
                errors.push(format!("{id}: test {name} is not in {file}{hint}"));
            }
        }
    }
    if ids.is_empty() {
        errors.push("the page has no guarantees".into());
    }
    errors
}

/// A table row of the form `| ID | guarantee | tests |`.
struct Row<'a> {
    id: &'a str,
    /// The name and link target of each test.
    tests: Vec<(&'a str, &'a str)>,
}

impl<'a> Row<'a> {
    /// Parses a line of Markdown as a row of a guarantees table. Returns `None` for a table header and for text outside
    /// of tables.
    fn parse(line: &'a str) -> Option<Self> {
        let (id, cells) = line.strip_prefix("| ")?.split_once(" |")?;
        let links = cells
            .rsplit('|')
            .nth(1)
            .unwrap_or_default()
            .split(',')
            .map(str::trim);
        // Parse the row's Markdown links to tests. Give a malformed link an empty target, so that it is later reported
        // as a missing test.
        let tests = links
            .filter(|link| !link.is_empty())
            .map(|link| parse_link(link).unwrap_or((link, "")));
        (id != "ID").then(|| Self {
            id,
            tests: tests.collect(),
        })
    }
}

/// Splits `[name](target)` into its name and target.
fn parse_link(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix('[')?.strip_suffix(')')?.split_once("](")
}

/// A test function.
pub struct Test<'a> {
    pub name: &'a str,
    /// Whether the test is ignored, so that only `make test-full` runs it.
    pub is_long: bool,
}

/// Returns the tests that the source code `text` defines.
pub fn tests_in(text: &str) -> impl Iterator<Item = Test<'_>> {
    text.match_indices("fn ").filter_map(|(at, keyword)| {
        let above = text[..at].rsplit_once('\n')?.0;
        let attributes: String = above
            .lines()
            .rev()
            .take_while(|line| line.trim_start().starts_with("#["))
            .collect();
        let name = text[at + keyword.len()..].split_once('(')?.0;
        (attributes.contains("test]") || attributes.contains("test(")).then(|| Test {
            name,
            is_long: attributes.contains("#[ignore"),
        })
    })
}

fn has_test(text: &str, name: &str) -> bool {
    tests_in(text).any(|test| test.name == name)
}

#[test]
fn guarantees_with_missing_tests_or_duplicate_ids_are_reported() {
    let page = "| ID | Guarantee | Tests |\n|---|---|---|\n\
                | T1 | See [this page](other.md). | [exists](../../a.rs) |\n\
                | T2 | Moved. | [moved](../../a.rs) |\n\
                | T2 | Deleted. | [exists](../../a.rs), [deleted](../../a.rs), [helper](../../b.rs) |\n\
                | T3 | Untested. | |\n\
                | T4 | Has a long test. | [ignored](../../b.rs) |\n";
    let module = "mod tests {\n  #[tokio::test]\n  async fn moved() {}\n\n  fn helper() {}\n\
                  #[ignore]\n#[test]\nfn ignored() {}\n}\n";
    let sources = Sources::of(&[
        (PAGE, page),
        ("a.rs", "#[test]\nfn exists() {}\n"),
        ("b.rs", module),
    ]);
    let expected = [
        "T2: test moved is not in a.rs but in b.rs",
        "T2: duplicate ID",
        "T2: test deleted is not in a.rs or any other file",
        "T2: test helper is not in b.rs or any other file",
        "T3: the row has no test; add one as [name](../../path/to/file.rs)",
    ];
    assert_eq!(errors(&sources), expected);
}
