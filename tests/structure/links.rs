//! Checks that the relative links and anchors in Markdown files resolve.

use std::collections::BTreeSet;

use crate::sources::Sources;

/// Returns one message for each broken link in the Markdown files. A link is broken if its target file or heading does
/// not exist. External URLs are not checked.
pub fn broken(sources: &Sources) -> Vec<String> {
    let mut broken = Vec::new();
    for (page, text) in sources.markdown_files() {
        for target in targets(text).iter().filter(|target| !target.contains(':')) {
            let (path, anchor) = target.split_once('#').unwrap_or((target.as_str(), ""));
            let file = if path.is_empty() {
                Some(page.to_owned())
            } else {
                resolve(page, path)
            };
            let Some(file) = file.filter(|file| sources.contains_file_or_directory(file)) else {
                broken.push(format!("{page}: {target}: no such file"));
                continue;
            };
            // Anchors are checked only in Markdown files. In a link such as `main.rs#L10`, the anchor is not a heading.
            let linked = sources.markdown_files().find(|(other, _)| *other == file);
            if !anchor.is_empty() && linked.is_some_and(|(_, text)| !anchors(text).contains(anchor)) {
                broken.push(format!("{page}: {target}: no such heading"));
            }
        }
    }
    broken
}

/// Returns one message for each Rust file that a comment or page cites in backticks, but that does not exist. Only
/// paths that start with a top-level source directory are checked.
pub fn missing_source_files(sources: &Sources) -> Vec<String> {
    let is_source_path = |span: &&str| {
        ["cli/", "control/", "dataplane/", "ebpf/", "tests/"]
            .iter()
            .any(|root| span.starts_with(root))
            && matches!(span.rsplit_once('.'), Some((_, "rs")))
    };
    let mut missing = Vec::new();
    for (file, text) in sources.markdown_files().chain(sources.rust_files()) {
        let paths = text
            .split('`')
            .filter(is_source_path)
            .filter(|path| !sources.contains(path));
        missing.extend(paths.map(|path| format!("{file}: {path}")));
    }
    missing
}

/// Converts a link in `page` to a path relative to the repository root. Returns `None` if the link points outside the
/// repository.
pub fn resolve(page: &str, link: &str) -> Option<String> {
    let mut path: Vec<&str> = if link.starts_with('/') {
        Vec::new()
    } else {
        page.split('/').collect()
    };
    path.pop();
    for segment in link.split('/') {
        match segment {
            "" | "." => {}
            ".." => path.truncate(path.len().checked_sub(1)?),
            name => path.push(name),
        }
    }
    Some(path.join("/"))
}

/// Returns the lines of `text` that are outside of fenced code blocks.
fn prose(text: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut fence = None;
    for line in text.lines() {
        let trimmed = line.trim_start();
        let marker = &trimmed[..trimmed.len() - trimmed.trim_start_matches(['`', '~']).len()];
        match fence {
            None if marker.len() >= 3 => fence = Some(marker),
            None => lines.push(line),
            Some(opening) if marker.starts_with(opening) => fence = None,
            Some(_) => {}
        }
    }
    lines
}

/// Returns `text` without its code spans. A span ends at the next run of the same number of backticks.
fn without_code_spans(text: &str) -> String {
    let mut runs = text.as_bytes().chunk_by(|a, b| (*a == b'`') == (*b == b'`'));
    let mut kept = Vec::new();
    while let Some(run) = runs.next() {
        let mut after_span = runs.clone();
        if run.starts_with(b"`") && after_span.any(|closing| closing == run) {
            runs = after_span;
        } else {
            kept.extend_from_slice(run);
        }
    }
    String::from_utf8(kept).unwrap()
}

/// Returns the targets of the inline links, images and link reference definitions in `text`.
fn targets(text: &str) -> Vec<String> {
    let paragraphs: Vec<String> = prose(text)
        .join("\n")
        .split("\n\n")
        .map(without_code_spans)
        .collect();
    let text = paragraphs.join("\n");
    let inline = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let definitions = text
        .lines()
        .filter_map(|line| line.strip_prefix('[')?.split_once(']'))
        .filter_map(|(label, rest)| rest.strip_prefix(':').filter(|_| !label.starts_with('^')));
    // Take only the first word, because a title may follow the link's target, as in `[text](target "title")`.
    inline
        .chain(definitions)
        .filter_map(|link| link.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

/// Returns the anchors that GitHub generates for the headings in `text`. Repeated headings get `-1`, `-2` and so on.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(text) {
        let heading = line
            .strip_prefix('#')
            .and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '));
        let Some(heading) = heading else { continue };
        let mut slug = heading.trim().to_lowercase().replace(' ', "-");
        slug.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

#[test]
fn broken_links_and_anchors_are_reported() {
    let readme = "# Top\n[a](#top) [b](docs/) [c](docs/a.md#the-meshlb-label-1) [d](https://example.com)\n\
                  `[e](span.md)` ``[f](`span`.md)``\n```\n[g](block.md)\n```\n\
                  [h](missing.md) [i](docs/a.md#comment)\n\n[j]: ../README.md\n";
    let page = "## The `mesh.lb` label\n## The `mesh.lb` label\n```\n# Comment\n```\n[a](../README.md#top)\n";
    let expected = [
        "README.md: missing.md: no such file",
        "README.md: docs/a.md#comment: no such heading",
        "README.md: ../README.md: no such file",
    ];
    assert_eq!(
        broken(&Sources::of(&[("README.md", readme), ("docs/a.md", page)])),
        expected
    );
}
