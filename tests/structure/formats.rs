//! Checks that every field of a released binary format keeps its number and type, and that new fields are compatible.
//!
//! `tests/formats/VERSION/fields.txt` lists the fields of each release. `make fixtures` writes the file for the current
//! version. The tests in `control/core/src/store/tests/fixtures.rs` decode sample values from the same directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use syn::spanned::Spanned;
use syn::{Attribute, Fields, Item};

use crate::sources::Sources;

/// The package whose types are replicated, so that an older meshd must never receive their new fields.
const REPLICATED: &str = "control/core";

/// A field or an enum variant of an encoded type.
struct Member {
    /// The package and the type, followed by the variant's name if the member is a field of a variant.
    owner: String,
    /// Whether old data decodes although it lacks the member.
    is_optional: bool,
    has_version_tag: bool,
}

/// Members, keyed by their line in `fields.txt`.
type Members = BTreeMap<String, Member>;

fn source(node: &impl Spanned) -> String {
    node.span().source_text().unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the arguments of minicbor's attributes as one comma-separated list, such as `n(3), tag(60002)`.
fn options(attributes: &[Attribute]) -> String {
    let arguments = |attribute: &Attribute| match source(&attribute.meta) {
        text if attribute.path().is_ident("n") => Some(text),
        text => Some(text.strip_prefix("cbor(")?.strip_suffix(')')?.to_owned()),
    };
    attributes.iter().filter_map(arguments).collect::<Vec<_>>().join(", ")
}

fn add(members: &mut Members, owner: &str, attributes: &[Attribute], declaration: &str, is_optional: bool) {
    let options = options(attributes);
    let is_optional = is_optional || options.contains("skip_if");
    let member = Member { owner: owner.to_owned(), is_optional, has_version_tag: options.contains("tag(") };
    members.insert(format!("{owner} [{options}] {declaration}"), member);
}

fn add_fields(members: &mut Members, owner: &str, fields: &Fields) {
    for field in fields {
        let name = field.ident.as_ref().map_or_else(|| "_".to_owned(), ToString::to_string);
        let kind = source(&field.ty);
        add(members, owner, &field.attrs, &format!("{name}: {kind}"), kind.starts_with("Option<"));
    }
}

/// Returns the members of all top-level types that derive `Decode`.
fn members(sources: &Sources) -> Members {
    let is_encoded = |attributes: &[Attribute]| {
        attributes.iter().any(|it| it.path().is_ident("derive") && source(it).contains("Decode"))
    };
    let mut members = Members::new();
    for (path, text) in sources.rust_files().filter(|(_, text)| text.contains("minicbor")) {
        let Some((package, _)) = path.split_once("/src/") else { continue };
        for item in syn::parse_file(text).unwrap().items {
            match item {
                Item::Struct(item) if is_encoded(&item.attrs) => {
                    let owner =
                        format!("{package} {}({})", item.ident, options(&item.attrs)).replace("()", "");
                    add_fields(&mut members, &owner, &item.fields);
                }
                Item::Enum(item) if is_encoded(&item.attrs) => {
                    let owner =
                        format!("{package} {}({})", item.ident, options(&item.attrs)).replace("()", "");
                    for variant in &item.variants {
                        add(&mut members, &owner, &variant.attrs, &variant.ident.to_string(), true);
                        add_fields(&mut members, &format!("{owner}::{}", variant.ident), &variant.fields);
                    }
                }
                _ => {}
            }
        }
    }
    members
}

/// Returns the ways in which `current` is incompatible with the `released` list of fields.
fn incompatibilities(released: &str, current: &Members) -> Vec<String> {
    let released: BTreeSet<&str> = released.lines().collect();
    // A variant without fields has no line that names it as an owner, so derive the owner from the variant's line.
    let owners =
        released.iter().filter_map(|line| Some((line.split_once(" [")?.0, line.rsplit_once("] ")?.1)));
    let owners: BTreeSet<String> =
        owners.flat_map(|(owner, name)| [owner.to_owned(), format!("{owner}::{name}")]).collect();
    let missing = released.iter().filter(|line| !current.contains_key(**line));
    let mut errors: Vec<_> = missing.map(|line| format!("changed or removed: {line}")).collect();
    for (line, member) in current {
        if released.contains(line.as_str()) || !owners.contains(&member.owner) {
            continue;
        }
        if !member.is_optional {
            errors.push(format!("needs `Option` or `skip_if`: {line}"));
        }
        if !member.has_version_tag && member.owner.starts_with(REPLICATED) {
            errors.push(format!("needs a version tag: {line}"));
        }
    }
    errors
}

#[test]
fn encoded_types_are_compatible_with_release_fixtures() {
    let current = members(&Sources::of_repository());
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("formats");
    if std::env::var_os("MESH_UPDATE_FIXTURES").is_some() {
        let lines = current.keys().cloned().collect::<Vec<_>>().join("\n") + "\n";
        fs::write(releases.join(env!("CARGO_PKG_VERSION")).join("fields.txt"), lines).unwrap();
    }
    for release in fs::read_dir(releases).unwrap() {
        let path = release.unwrap().path().join("fields.txt");
        let errors = incompatibilities(&fs::read_to_string(&path).unwrap(), &current).join("\n");
        assert!(
            errors.is_empty(),
            "{}: see \"Format versions\" in CONTRIBUTING.md\n{errors}",
            path.display()
        );
    }
}

#[test]
fn incompatible_changes_are_detected() {
    let of = |fields: &str| {
        let text = format!("#[derive(minicbor::Decode)] struct Spec {{ {fields} }}");
        members(&Sources::of(&[("control/core/src/spec.rs", &text)]))
    };
    let old = "#[n(0)] min: u8, #[n(1)] max: u8";
    let released = of(old).into_keys().collect::<Vec<_>>().join("\n");
    for (fields, expected) in [
        ("#[n(1)] max: u8, #[n(0)] min: u8".to_owned(), ""),
        (format!("{old}, #[cbor(n(2), tag(60002))] step: Option<u8>"), ""),
        ("#[n(1)] min: u8, #[n(0)] max: u8".to_owned(), "changed or removed"),
        ("#[n(0)] min: u8, #[n(1)] max: String".to_owned(), "changed or removed"),
        (format!("{old}, #[cbor(n(2), tag(60002))] step: u8"), "needs `Option` or `skip_if`"),
        (format!("{old}, #[n(2)] step: Option<u8>"), "needs a version tag"),
    ] {
        let errors = incompatibilities(&released, &of(&fields));
        assert_eq!(errors.first().map_or("", |it| it.split_once(':').unwrap().0), expected, "{fields}");
    }
}
