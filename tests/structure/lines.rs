//! Counts the lines of Rust source files.

use syn::Item;
use syn::spanned::Spanned;

/// Counts the lines of the Rust source `text`, excluding top-level `const` and `static` items. Long tables of data
/// therefore do not count towards the limit on file length.
pub fn outside_of_tables(text: &str) -> usize {
    let items = syn::parse_file(text).unwrap().items;
    let tables =
        items.iter().filter(|item| matches!(item, Item::Const(_) | Item::Static(_))).map(Spanned::span);
    text.lines().count() - tables.map(|span| span.end().line - span.start().line + 1).sum::<usize>()
}

#[test]
fn constants_are_not_counted_toward_file_length() {
    let text = "const TABLE: &[u8] = &[\n    1,\n    2,\n];\n\nfn a() {}\n";
    assert_eq!(outside_of_tables(text), 2);
}
