//! Generates `docs/reference/labels.md` from the doc comments of the `mesh.*` constants.
//!
//! Every label must be declared as a constant. If several crates declare the same label, one of the constants must have
//! a doc comment in this format:
//!
//! ```text
//! /// Service label that has this effect.
//! ///
//! /// - Values: `on`, `off`
//! /// - Default: `off`
//! ///
//! /// Further paragraphs are for developers, and do not appear on the page.
//! ```
//!
//! The first word is one of the [`OBJECTS`]. An `Internal` label has no values and no default.

use std::collections::BTreeMap;

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Item, Lit, LitStr, Macro};

use super::{doc_comment, page};
use crate::modules::{Crate, attributes};
use crate::paths::is_for_tests;
use crate::sources::Sources;

const INTRODUCTION: &str = "
Options for which Docker's API has no field are set with labels that start with `mesh.`, so they also work with Docker's
CLI and in compose files. This page lists all of them. The prefix is reserved. On services, nodes and other cluster
objects, meshd rejects a `mesh.*` label that is unknown, belongs on another kind of object, or has an invalid value.";

/// The kinds of object that can have labels, each with the text that introduces its section of the labels reference
/// page.
const OBJECTS: [(&str, &str); 5] = [
    (
        "Service",
        "Set these with `service create --label` or `service update --label-add`, or under `deploy.labels` in a \
         compose file.",
    ),
    (
        "Container",
        "Set these with `service create --container-label` or `service update --container-label-add`, or under \
         `labels` in a\ncompose file. A change replaces the service's tasks. meshd ignores these labels in images.",
    ),
    ("Node", "Set these with `node update --label-add`."),
    (
        "Cluster",
        "These labels are part of the swarm's spec in the API. Set them with the flags of `meshctl swarm update`.",
    ),
    (INTERNAL, "meshd sets these labels for its own use. You cannot set them."),
];

const INTERNAL: &str = "Internal";

/// The documentation of a label.
struct Label {
    object: String,
    effect: String,
    values: String,
    default: String,
}

impl Label {
    /// Parses the doc comment of a label constant. The comment must start with `OBJECT label that EFFECT`. Unless the
    /// label is internal, the second paragraph must list `Values` and `Default`. Returns `None` for any other format.
    fn parse(comment: &str) -> Option<Self> {
        let mut paragraphs = comment.split("\n\n");
        let (object, effect) = paragraphs.next()?.split_once(" label that ")?;
        let (values, default) = match object {
            INTERNAL => ("", ""),
            _ => paragraphs.next()?.strip_prefix("- Values: ")?.split_once("\n- Default: ")?,
        };
        OBJECTS.iter().any(|(known, _)| *known == object).then(|| Self {
            object: object.to_owned(),
            effect: doc_comment::capitalize(effect),
            values: values.to_owned(),
            default: default.to_owned(),
        })
    }
}

/// The string literals that start with `mesh.`, collected from the production code.
#[derive(Default)]
struct Strings {
    /// The `mesh.*` strings that are declared as constants. Each maps to its parsed doc comment, or to `None` if the
    /// comment is missing or malformed.
    constants: BTreeMap<String, Option<Label>>,
    /// The `mesh.*` string literals that are not the value of a constant.
    literals: Vec<String>,
}

impl Strings {
    fn of(sources: &Sources) -> Self {
        let mut strings = Self::default();
        // Skip build scripts. Their `mesh.*` strings are file names, such as `mesh.o`, and not labels.
        for root in sources.crate_roots().iter().filter(|root| !root.ends_with("/build.rs")) {
            let read = Crate::read(sources, root);
            let texts = read.files().into_iter().map(|file| sources.text(file));
            for text in texts.filter(|text| text.contains("\"mesh.")) {
                strings.visit_file(&syn::parse_file(text).unwrap());
            }
        }
        strings
    }

    /// Returns an error message for each label that is undocumented, or is written as a string literal instead of a
    /// constant.
    fn mistakes(&self) -> Vec<String> {
        // Returns whether `name` is only a prefix of other labels, such as `mesh.security-opt.`. A prefix needs no
        // documentation.
        let is_prefix = |name: &str| {
            name.ends_with('.') && self.constants.keys().any(|other| other != name && other.starts_with(name))
        };
        let undocumented = self.constants.iter().filter(|(name, label)| label.is_none() && !is_prefix(name));
        let undocumented = undocumented.map(|(name, _)| format!("{name} is not documented"));
        undocumented.chain(self.literals.iter().map(|name| format!("{name} must be a constant"))).collect()
    }

    fn visit_tokens(&mut self, tokens: TokenStream) {
        for token in tokens {
            match token {
                TokenTree::Group(group) => self.visit_tokens(group.stream()),
                TokenTree::Literal(literal) => self.visit_lit(&Lit::new(literal)),
                TokenTree::Ident(_) | TokenTree::Punct(_) => {}
            }
        }
    }
}

impl Visit<'_> for Strings {
    fn visit_item(&mut self, item: &Item) {
        if is_for_tests(attributes(item)) {
            return;
        }
        if let Item::Const(constant) = item
            && let Some(name) = doc_comment::string_literal(&constant.expr).filter(|text| is_label(text))
        {
            let label = self.constants.entry(name).or_default();
            *label = label.take().or_else(|| Label::parse(&doc_comment::text(&constant.attrs)));
        } else {
            visit::visit_item(self, item);
        }
    }

    fn visit_lit_str(&mut self, literal: &LitStr) {
        self.literals.extend(Some(literal.value()).filter(|text| is_label(text)));
    }

    fn visit_macro(&mut self, called: &Macro) {
        self.visit_tokens(called.tokens.clone());
    }
}

/// Returns whether `text` starts with `mesh.` and so looks like a label. `mesh.v1`, the name of the gRPC package, is
/// excluded.
fn is_label(text: &str) -> bool {
    text.starts_with("mesh.") && !text.starts_with("mesh.v1")
}

#[test]
fn labels_reference_page_is_current() {
    let strings = Strings::of(&Sources::of_repository());
    let mistakes = strings.mistakes();
    assert!(mistakes.is_empty(), "{}\nsee {} for the required format", mistakes.join("\n"), file!());

    let mut blocks = vec![INTRODUCTION.to_owned()];
    for (object, introduction) in OBJECTS {
        let rows = strings.constants.iter().filter_map(|(name, label)| {
            let label = label.as_ref().filter(|label| label.object == object)?;
            let name = format!("`{name}{}`", if name.ends_with('.') { "*" } else { "" });
            Some([name, label.values.clone(), label.default.clone(), label.effect.clone()])
        });
        let table = match object {
            INTERNAL => page::table(["Label", "Purpose"], rows.map(|[name, _, _, effect]| [name, effect])),
            _ => page::table(["Label", "Values", "Default", "Effect"], rows),
        };
        blocks.extend([format!("## {object} labels"), introduction.to_owned(), table]);
    }
    page::check("labels.md", "Labels", &blocks);
}

#[test]
fn undocumented_and_undeclared_labels_are_reported() {
    let source = r#"
        /// Node label that is documented.
        ///
        /// - Values: any
        /// - Default: none
        const GOOD: &str = "mesh.good";
        const PREFIX: &str = "mesh.";
        /// Node label that has no values.
        const VAGUE: &str = "mesh.vague";
        fn read() { get("mesh.plain"); format!("mesh.in-macro"); }
        #[cfg(test)]
        mod tests { fn read() { get("mesh.in-test"); } }
    "#;
    let expected =
        ["mesh.vague is not documented", "mesh.plain must be a constant", "mesh.in-macro must be a constant"];
    assert_eq!(Strings::of(&Sources::of(&[("a/src/lib.rs", source)])).mistakes(), expected);
}
