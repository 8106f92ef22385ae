//! Checks that every field of a released format keeps its number and type, and that new fields are compatible. The
//! formats are CBOR, the JSON of state files and nodes, the node-to-node protocol, the layouts of the eBPF maps and the
//! keys of the labels.
//!
//! `tests/formats/VERSION/fields.txt` lists the fields of each release. `make fixtures` writes the file for the current
//! version. The tests in `control/core/src/store/tests/fixtures.rs` decode sample values from the same directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use mesh_model::label::SCOPES;
use mesh_model::version::VersionRange;
use syn::spanned::Spanned;
use syn::{Attribute, Fields, Item};

use crate::sources::Sources;

/// The files and directories that have moved since a release, each with its path in that release. The lists of fields and
/// the constants below use the released paths.
const MOVED: &[(&str, &str)] = &[
    ("control/model/", "control/core/"),
    (
        "control/api/problems/src/ports.rs",
        "control/api/server/src/observe/gateway_ports.rs",
    ),
    (
        "control/node/service/src/containers/logs.rs",
        "control/api/server/src/docker/containers/retained_logs.rs",
    ),
    (
        "control/node/service/src/network/",
        "control/api/server/src/observe/",
    ),
];

/// The packages that define the types that Raft replicates. New fields in these types need a version tag, so that an
/// older meshd never receives them.
const REPLICATED: [&str; 2] = ["control/core", "dataplane/shared"];

/// The files and directories whose `Deserialize` types are stored as JSON, or sent to a node or helper process that can
/// belong to another release.
const JSON_SOURCES: [&str; 11] = [
    "control/daemon/src/addresses.rs",
    "control/daemon/src/runtime_choice.rs",
    "control/daemon/src/state.rs",
    "control/api/problems/src/",
    "control/api/server/src/docker/containers/retained_logs.rs",
    "control/api/server/src/observe/",
    "control/core/",
    "control/node/image/src/layer.rs",
    "control/node/runtime/src/",
    "dataplane/shared/",
    "dataplane/src/policy.rs",
];

/// The file in which a macro defines the traffic counters.
const COUNTS: &str = "dataplane/shared/traffic/src/counts.rs";

const PROTOCOL: &str = "control/cluster/rpc/proto/mesh.proto";

/// The CBOR tag of a field is this number plus the cluster version that introduces the field.
const TAG_BASE: u32 = 60_000;

/// A field or an enum variant of an encoded type.
struct Member {
    /// The package and the type, followed by the variant's name if the member is a field of a variant.
    owner: String,
    /// Whether data that was written without this field or variant can still be decoded.
    is_optional: bool,
    /// The cluster version in the member's CBOR tag.
    version: Option<u32>,
}

/// The fields and enum variants of encoded types, keyed by the text of their line in `fields.txt`.
type Members = BTreeMap<String, Member>;

fn source(node: &impl Spanned) -> String {
    node.span()
        .source_text()
        .unwrap()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

/// A serialization format. A type uses the format if it derives `Decode` (CBOR) or `Deserialize` (JSON).
#[derive(Clone, Copy)]
enum Format {
    Cbor,
    Json,
}

impl Format {
    fn is_derived(self, attributes: &[Attribute]) -> bool {
        let name = match self {
            Self::Cbor => "Decode",
            Self::Json => "Deserialize",
        };
        attributes
            .iter()
            .any(|it| it.path().is_ident("derive") && source(it).contains(name))
    }

    /// Returns the arguments of the format's attributes as one comma-separated list, such as `n(3), tag(60002)`.
    fn options(self, attributes: &[Attribute]) -> String {
        let arguments = |attribute: &Attribute| match (self, source(&attribute.meta)) {
            (Self::Cbor, text) if attribute.path().is_ident("n") => Some(text),
            (Self::Cbor, text) => Some(text.strip_prefix("cbor(")?.strip_suffix(')')?.to_owned()),
            (Self::Json, text) => Some(text.strip_prefix("serde(")?.strip_suffix(')')?.to_owned()),
        };
        attributes
            .iter()
            .filter_map(arguments)
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn add_fields(self, members: &mut Members, owner: &str, fields: &Fields) {
        for field in fields {
            let name = field
                .ident
                .as_ref()
                .map_or_else(|| "_".to_owned(), ToString::to_string);
            let (kind, options) = (source(&field.ty), self.options(&field.attrs));
            let has_default = match self {
                Self::Cbor => options.contains("skip_if"),
                Self::Json => options.contains("default") || owner.contains("default"),
            };
            add(
                members,
                owner,
                &options,
                &format!("{name}: {kind}"),
                has_default || kind.starts_with("Option<"),
            );
        }
    }

    /// Finds the top-level types in the Rust source `text` that use this format, and adds their fields and enum
    /// variants to `members`.
    fn add_types(self, members: &mut Members, scope: &str, text: &str) {
        let owner =
            |name, attributes| format!("{scope} {name}({})", self.options(attributes)).replace("()", "");
        for item in &syn::parse_file(text).unwrap().items {
            match item {
                Item::Struct(item) if self.is_derived(&item.attrs) => {
                    self.add_fields(members, &owner(&item.ident, &item.attrs), &item.fields);
                }
                Item::Enum(item) if self.is_derived(&item.attrs) => {
                    let owner = owner(&item.ident, &item.attrs);
                    for variant in &item.variants {
                        add(
                            members,
                            &owner,
                            &self.options(&variant.attrs),
                            &variant.ident.to_string(),
                            true,
                        );
                        self.add_fields(members, &format!("{owner}::{}", variant.ident), &variant.fields);
                    }
                }
                _ => {}
            }
        }
    }
}

fn add(members: &mut Members, owner: &str, options: &str, declaration: &str, is_optional: bool) {
    let tag = options
        .split_once("tag(")
        .and_then(|(_, rest)| rest.split_once(')')?.0.parse::<u32>().ok());
    let member = Member {
        owner: owner.to_owned(),
        is_optional,
        version: tag.and_then(|tag| tag.checked_sub(TAG_BASE)),
    };
    members.insert(format!("{owner} [{options}] {declaration}"), member);
}

/// Adds the fields and methods of the protobuf definition `text`.
fn add_protocol(members: &mut Members, text: &str) {
    let mut owner = String::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix("message ").or(line.strip_prefix("service ")) {
            owner = format!("protobuf {}", name.trim_end_matches([' ', '{', '}']));
        } else if let Some(declaration) = line
            .split("//")
            .next()
            .and_then(|line| line.trim().strip_suffix(';'))
            && line.starts_with(' ')
        {
            add(members, &owner, "", declaration, true);
        }
    }
}

/// Adds the fields of the eBPF map keys and values in the Rust source `text`, each with its position in the struct.
fn add_map_layouts(members: &mut Members, text: &str) {
    let (mut owner, mut position) = (String::new(), 0);
    let blocks = text
        .split("\nshared! {")
        .skip(1)
        .filter_map(|block| block.split("\n}").next());
    for line in blocks
        .flat_map(str::lines)
        .filter_map(|line| line.trim().strip_prefix("pub "))
    {
        if let Some((name, _)) = line.strip_prefix("struct ").and_then(|line| line.split_once(':')) {
            (owner, position) = (format!("bpf {name}"), 0);
        } else {
            add(
                members,
                &owner,
                &position.to_string(),
                line.trim_end_matches(','),
                true,
            );
            position += 1;
        }
    }
}

/// Adds the fields of `Counts` in the Rust source `text`. They are in a macro's definition and in its arguments.
fn add_counts(members: &mut Members, text: &str) {
    let mut number = None;
    for line in text.lines().map(str::trim) {
        let field = match line.split_once(' ') {
            Some(("pub", field)) => number.take().zip(Some(field)),
            other => other.filter(|(number, field)| number.parse::<u8>().is_ok() && field.contains(": ")),
        };
        if let Some((number, field)) = field.filter(|(_, field)| !field.starts_with('$')) {
            add(
                members,
                "macro Counts",
                &format!("n({number})"),
                field.trim_end_matches(','),
                true,
            );
        }
        number = line
            .strip_prefix("#[n(")
            .and_then(|it| it.strip_suffix(")]"))
            .or(number);
    }
}

/// Adds the label `key`, which every node understands from the cluster version `since`.
fn add_label(members: &mut Members, scope: &str, key: &str, since: u32) {
    add(
        members,
        "control/core labels",
        &format!("tag({})", TAG_BASE + since),
        &format!("{key} on {scope}"),
        true,
    );
}

/// Returns the path under which the lists of fields know the file at `path`.
fn released_path(path: &str) -> String {
    MOVED
        .iter()
        .find_map(|(current, released)| Some(format!("{released}{}", path.strip_prefix(current)?)))
        .unwrap_or_else(|| path.to_owned())
}

/// Returns the fields, enum variants and RPC methods of all CBOR, JSON, protobuf and eBPF map types in `sources`.
fn members(sources: &Sources) -> Members {
    let mut members = Members::new();
    for (path, text) in sources.rust_files() {
        let path = released_path(path);
        let Some((package, _)) = path.split_once("/src/") else {
            continue;
        };
        if text.contains("minicbor") {
            Format::Cbor.add_types(&mut members, package, text);
        }
        if text.contains("Deserialize") && JSON_SOURCES.iter().any(|prefix| path.starts_with(prefix)) {
            Format::Json.add_types(&mut members, &format!("json {path}"), text);
        }
        if path == COUNTS {
            add_counts(&mut members, text);
        }
        if package == "ebpf/abi" {
            add_map_layouts(&mut members, text);
        }
    }
    if sources.contains(PROTOCOL) {
        add_protocol(&mut members, sources.text(PROTOCOL));
    }
    members
}

/// Returns the ways in which `current` is incompatible with the `released` list of fields. `new_versions` are the
/// cluster versions that have been added since that release.
fn incompatibilities(released: &str, current: &Members, new_versions: &RangeInclusive<u32>) -> Vec<String> {
    let released: BTreeSet<&str> = released.lines().collect();
    // Collect the types and enum variants that existed in the release. Also add `OWNER::NAME` for each line, because a
    // variant without fields never appears as an owner.
    let owners = released
        .iter()
        .filter_map(|line| Some((line.split_once(" [")?.0, line.rsplit_once("] ")?.1)));
    let owners: BTreeSet<String> = owners
        .flat_map(|(owner, name)| [owner.to_owned(), format!("{owner}::{name}")])
        .collect();
    let missing = released.iter().filter(|line| !current.contains_key(**line));
    let mut errors: Vec<_> = missing
        .map(|line| format!("changed or removed: {line}"))
        .collect();
    for (line, member) in current {
        if released.contains(line.as_str()) || !owners.contains(&member.owner) {
            continue;
        }
        if !member.is_optional {
            errors.push(format!("needs a default: {line}"));
        }
        let has_new_version = member
            .version
            .is_some_and(|version| new_versions.contains(&version));
        if !has_new_version && REPLICATED.iter().any(|package| member.owner.starts_with(package)) {
            errors.push(format!("needs a new version tag: {line}"));
        }
    }
    errors
}

#[test]
fn encoded_types_are_compatible_with_release_fixtures() {
    let mut current = members(&Sources::of_repository());
    for (scope, labels) in SCOPES {
        for label in labels {
            add_label(&mut current, scope.name(), label.key, label.since.into());
        }
    }
    // A format that is no longer found would be missing from the next release's list, and so never be checked.
    let json = JSON_SOURCES.map(|path| format!("json {path}"));
    for owner in
        json.iter()
            .map(String::as_str)
            .chain(["control/core ", "protobuf ", "bpf ", "macro Counts "])
    {
        assert!(
            current.keys().any(|line| line.starts_with(owner)),
            "found no fields of {owner}"
        );
    }
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("formats");
    if std::env::var_os("MESH_UPDATE_FIXTURES").is_some() {
        let lines = current.keys().cloned().collect::<Vec<_>>().join("\n") + "\n";
        let release = releases.join(env!("CARGO_PKG_VERSION"));
        fs::write(release.join("fields.txt"), lines).unwrap();
        fs::write(
            release.join("cluster-version"),
            format!("{}\n", VersionRange::SUPPORTED.max),
        )
        .unwrap();
    }
    for release in fs::read_dir(releases)
        .unwrap()
        .map(|it| it.unwrap().path())
        .filter(|it| it.is_dir())
    {
        let path = release.join("fields.txt");
        let version = fs::read_to_string(path.with_file_name("cluster-version")).unwrap();
        let new_versions = version.trim().parse::<u32>().unwrap() + 1..=VersionRange::SUPPORTED.max.into();
        let errors =
            incompatibilities(&fs::read_to_string(&path).unwrap(), &current, &new_versions).join("\n");
        assert!(
            errors.is_empty(),
            "{}: see \"Format versions\" in docs/project/service-option.md\n{errors}",
            path.display()
        );
    }
}

/// Runs the compatibility check on variations of the file at `path`. `template` is the file's text with the placeholder
/// `FIELDS`, and `old` holds the released fields. Each entry of `changes` holds the new fields and the expected prefix
/// of the first error, which is empty for a compatible change.
#[track_caller]
fn assert_errors(path: &str, template: &str, old: &str, changes: &[(&str, &str)]) {
    let of = |fields: &str| members(&Sources::of(&[(path, &template.replace("FIELDS", fields))]));
    let released = of(old).into_keys().collect::<Vec<_>>().join("\n");
    for (fields, expected) in changes {
        let errors = incompatibilities(&released, &of(&fields.replace("OLD", old)), &(2..=2));
        assert_eq!(
            errors.first().map_or("", |it| it.split_once(':').unwrap().0),
            *expected,
            "{fields}"
        );
    }
}

#[test]
fn new_label_needs_new_cluster_version() {
    let errors = |key, since| {
        let mut current = Members::new();
        add_label(&mut current, "service", "mesh.lb", 1);
        let released = current.keys().next().unwrap().clone();
        add_label(&mut current, "service", key, since);
        incompatibilities(&released, &current, &(2..=2)).join("")
    };
    assert_eq!(errors("mesh.new", 2), "");
    assert!(errors("mesh.new", 1).starts_with("needs a new version tag"));
}

#[test]
fn incompatible_changes_are_detected() {
    let (changed, required, untagged) = ("changed or removed", "needs a default", "needs a new version tag");
    let cbor = [
        ("#[n(1)] max: u8, #[n(0)] min: u8", ""),
        ("OLD, #[cbor(n(2), tag(60002))] step: Option<u8>", ""),
        ("#[n(1)] min: u8, #[n(0)] max: u8", changed),
        ("#[n(0)] min: u8, #[n(1)] max: String", changed),
        ("OLD, #[cbor(n(2), tag(60002))] step: u8", required),
        ("OLD, #[n(2)] step: Option<u8>", untagged),
        ("OLD, #[cbor(n(2), tag(60001))] step: Option<u8>", untagged),
        ("OLD, #[cbor(n(2), tag(60003))] step: Option<u8>", untagged),
    ];
    let template = "#[derive(minicbor::Decode)] struct Spec { FIELDS }";
    assert_errors(
        "control/model/src/spec.rs",
        template,
        "#[n(0)] min: u8, #[n(1)] max: u8",
        &cbor,
    );
    let json = [
        ("OLD, #[serde(default)] max: u8", ""),
        ("OLD, max: u8", required),
        ("low: u8", changed),
    ];
    assert_errors(
        JSON_SOURCES[0],
        "#[derive(Deserialize)] struct State { FIELDS }",
        "min: u8",
        &json,
    );
    let counts = [
        ("OLD\n5 reset: Reset,", ""),
        ("#[n(1)]\npub open: u64,\n4 sent: Sent,", changed),
    ];
    assert_errors(
        COUNTS,
        "counts! {\nFIELDS\n}",
        "#[n(0)]\npub open: u64,\n4 sent: Sent,",
        &counts,
    );
    let protobuf = [("OLD\n  bool max = 2;", ""), ("  bool min = 2;", changed)];
    assert_errors(
        PROTOCOL,
        "message Hello {\nFIELDS\n}",
        "  bool min = 1; // Comment.",
        &protobuf,
    );
    let map = [("OLD\npub max: u8,", ""), ("pub max: u8,\nOLD", changed)];
    assert_errors(
        "ebpf/abi/src/net.rs",
        "\nshared! {\npub struct Flow: 1 {\nFIELDS\n}}",
        "pub min: u8,",
        &map,
    );
}
