//! Generates `docs/reference/labels.md` from the declarations in `mesh-labels`, and checks that no other code spells
//! out a label's key.

use mesh_model::label::{Declaration, Declared, INTERNAL, LabelError, Parsed, SCOPES, Scope};
use mesh_model::version::VersionRange;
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
objects, meshd rejects a `mesh.*` label that is unknown, belongs on another kind of object, has an invalid value, or
needs a later [cluster version](../operations/upgrade.md).

Changing a container label replaces the service's tasks. meshd ignores `mesh.*` labels in images.

The key of a [route option](../guides/https.md#options) may end with `@HOST[/PATH]`, which limits it to that route.

If another release has stored a value that meshd cannot parse, the label never opens access. For example, an invalid
`mesh.allow` allows nothing. `meshctl doctor` reports the label and the value that applies instead, and the next update
of the object must correct it.";

/// Returns the blocks of the page that describe the `labels` of one scope.
fn section(scope: Scope, labels: &[Declaration]) -> [String; 3] {
    let mut labels = labels.to_vec();
    labels.sort_by_key(|label| label.key);
    let rows = labels.into_iter().map(
        |Declaration {
             key,
             values,
             default,
             since,
             effect,
             ..
         }| {
            [
                format!("`{key}`"),
                values.to_owned(),
                default.to_owned(),
                since.to_string(),
                effect.to_owned(),
            ]
        },
    );
    [
        format!("## {} labels", doc_comment::capitalize(scope.name())),
        format!("Set these with {}.", scope.set_with()),
        page::table(["Label", "Values", "Default", "Cluster version", "Effect"], rows),
    ]
}

#[test]
fn labels_reference_page_is_current() {
    let mut blocks = vec![INTRODUCTION.to_owned()];
    let scopes = SCOPES.into_iter().filter(|(_, labels)| !labels.is_empty());
    blocks.extend(scopes.flat_map(|(scope, labels)| section(scope, labels)));
    let row = |key: &str, text: &str| {
        [
            format!("`{key}{}`", if key.ends_with('.') { "*" } else { "" }),
            doc_comment::capitalize(text),
        ]
    };
    blocks.extend([
        "## Internal labels".to_owned(),
        "meshd sets these labels for its own use. You cannot set them.".to_owned(),
        page::table(
            ["Label", "Purpose"],
            INTERNAL.iter().map(|(key, purpose)| row(key, purpose)),
        ),
    ]);
    page::check("labels.md", "Labels", &blocks);
}

#[test]
fn one_declaration_gives_parser_validation_version_gate_and_reference_row() {
    mesh_model::label::labels!(Example for Volume {
        /// Selects who shares the volume.
        SHARING = "mesh.sharing" => is_shared: bool {
            since: 3,
            parse: |value| value.choice(&[("cluster", true), ("node", false)]) => "`cluster`, `node`",
            default: true => "`cluster`",
            if_invalid: false => "`node`",
        }
    });
    let with = |key: &str, value: &str| Parsed::<Example>::from([(key.to_owned(), value.to_owned())]);
    let (absent, valid, invalid) = (with("tier", "db"), with(SHARING, "node"), with(SHARING, "rack"));
    assert_eq!(
        [&absent, &valid, &invalid].map(|labels| labels.parsed().is_shared),
        [true, false, false]
    );

    assert_eq!(valid.check_request(), Ok(()));
    assert_eq!(
        with("mesh.lb", "rr").check_request().unwrap_err().error,
        LabelError::Unknown(Scope::Volume)
    );
    let message = r#"label mesh.sharing: expected "cluster" or "node", got "rack""#;
    assert_eq!(invalid.check_request().unwrap_err().to_string(), message);

    assert_eq!((absent.check_write(2), valid.check_write(3)), (Ok(()), Ok(())));
    assert_eq!(
        valid.check_write(2).unwrap_err().error,
        LabelError::NeedsUpgrade { required: 3 }
    );

    let [title, _, table] = section(Example::SCOPE, Example::LABELS);
    let row = "| `mesh.sharing` | `cluster`, `node` | `cluster` | 3 | Selects who shares the volume. |";
    assert_eq!(
        (title.as_str(), table.lines().last()),
        ("## Volume labels", Some(row))
    );
}

/// The string literals in production code that look like the key of a label.
#[derive(Default)]
struct Keys(Vec<String>);

impl Keys {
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

impl Visit<'_> for Keys {
    fn visit_item(&mut self, item: &Item) {
        if !is_for_tests(attributes(item)) {
            visit::visit_item(self, item);
        }
    }

    fn visit_lit_str(&mut self, literal: &LitStr) {
        // `mesh.v1` is the name of the gRPC package.
        self.0
            .extend(Some(literal.value()).filter(|text| text.starts_with("mesh.") && text != "mesh.v1"));
    }

    fn visit_macro(&mut self, called: &Macro) {
        self.visit_tokens(called.tokens.clone());
    }
}

#[test]
fn every_label_key_is_declared_and_written_once() {
    let (sources, mut found) = (Sources::of_repository(), Keys::default());
    // Skip build scripts. Their `mesh.*` strings are file names, such as `mesh.o`.
    for root in sources
        .crate_roots()
        .iter()
        .filter(|root| !root.ends_with("/build.rs"))
    {
        let read = Crate::read(&sources, root);
        let texts = read.files().into_iter().map(|file| sources.text(file));
        for text in texts.filter(|text| text.contains("\"mesh.")) {
            found.visit_file(&syn::parse_file(text).unwrap());
        }
    }
    let mut declared = std::collections::BTreeSet::from(["mesh.", "mesh.security-opt."]);
    declared.extend(
        SCOPES
            .iter()
            .flat_map(|(_, labels)| *labels)
            .map(|label| label.key),
    );
    declared.extend(INTERNAL.iter().map(|(key, _)| *key));
    found.0.sort();
    assert_eq!(
        found.0,
        Vec::from_iter(declared),
        "declare each label in mesh-labels, and use its constant"
    );
}

#[test]
fn every_label_has_a_supported_cluster_version() {
    for label in SCOPES.iter().flat_map(|(_, labels)| *labels) {
        assert!(
            label.since <= VersionRange::SUPPORTED.max,
            "{}: raise VersionRange::SUPPORTED",
            label.key
        );
    }
}
