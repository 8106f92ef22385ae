//! Reads commands and code blocks from the documentation.

use std::fs;
use std::path::Path;

pub const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Prefixes of the commands that these tests skip. A lab has neither systemd nor an SSH server, `tests/vm` installs
/// the package, and `make demo` is covered by `tests/lab/clients/docs/demo.rs`.
const SKIPPED: [&str; 5] = [
    "apt ",
    "systemctl ",
    "ssh ",
    "meshctl -H unix:///tmp/mesh.sock ",
    "make demo",
];
pub const LOAD_BALANCER_GUIDE: &str = "docs/guides/load-balancers.md";

/// Returns the prompt and the text of each command in a Markdown page, such as `("node1", "meshctl node ls")`. The
/// prompt of a plain `$` is empty. With a `heading`, returns only the commands of that second-level section.
pub fn commands(page: &str, heading: Option<&str>) -> Vec<(String, String)> {
    let text = fs::read_to_string(Path::new(REPOSITORY).join(page)).unwrap();
    let found: Vec<_> = text
        .split("\n## ")
        .filter(|section| heading.is_none_or(|heading| section.starts_with(heading)))
        .flat_map(str::lines)
        .filter_map(|line| line.trim_start().split_once("$ "))
        .filter(|(prompt, _)| prompt.chars().all(|letter| letter.is_ascii_alphanumeric()))
        .filter(|(_, command)| !SKIPPED.iter().any(|skipped| command.starts_with(skipped)))
        .map(|(prompt, command)| (prompt.to_owned(), command.to_owned()))
        .collect();
    assert!(!found.is_empty(), "{page} has no commands under {heading:?}");
    found
}

/// Returns the first code block of `page` after `text`.
pub fn block_in(page: &str, text: &str) -> String {
    let page = std::fs::read_to_string(format!("{REPOSITORY}/{page}")).unwrap();
    let block = page.split_once(text).unwrap().1.split("```").nth(1).unwrap();
    block.split_once('\n').unwrap().1.to_owned()
}
