//! Size limits and validation for the description that a node reports about itself.

use std::net::IpAddr;

use ipnet::IpNet;
use mesh_encoding::encoded_len;
use mesh_model::encryption::is_assigned_number;
use mesh_model::object::NodeDescription;
use mesh_model::spec::GenericAmount;
use mesh_model::text::sanitize_text;

use super::validate;
use crate::command::refusal::Refusal;

/// Maximum number of routes stored per node. The same limit applies to the node's listening ports, and to the kinds of
/// generic resources (such as GPUs) that it offers.
const ENTRIES_MAX: usize = 4096;

/// Maximum number of interface addresses stored per node and IP version. Every other node receives them.
const ADDRESSES_MAX: usize = 64;

/// Maximum encoded size of a node description, in bytes. Every change to a node writes the whole description to the
/// Raft log.
const BYTES_MAX: usize = 128 << 10;

/// Maximum length of a node's host name (RFC 1123 section 2.1).
pub(super) const HOSTNAME_MAX: usize = 255;

/// Maximum length of a node's OS, architecture and engine version strings, in bytes.
const PLATFORM_FIELD_MAX: usize = 64;

/// Sanitises a node description and truncates it to the size limits, so that a node with many routes or ports can still
/// join.
///
/// Returns a warning that names the truncated lists, or `None` if no list was truncated.
pub(crate) fn truncate_description(description: &mut NodeDescription) -> Option<String> {
    let mut truncated = Vec::new();
    let reported = std::mem::take(&mut description.addresses)
        .into_iter()
        .filter(|it| !is_assigned_number(*it));
    for mut family in <[Vec<_>; 2]>::from(reported.partition(IpAddr::is_ipv4)) {
        if family.len() > ADDRESSES_MAX {
            truncated.push(format!(
                "{ADDRESSES_MAX} addresses at which to enforce mesh.allow"
            ));
        }
        // Prefer public addresses, because most private addresses on a crowded host belong to local bridges.
        family.sort_by_key(|address| (matches!(address, IpAddr::V4(it) if it.is_private()), *address));
        description
            .addresses
            .extend(family.into_iter().take(ADDRESSES_MAX));
    }
    let NodeDescription {
        hostname,
        os,
        arch,
        engine_version,
        engine,
        routes,
        listening,
        generic,
        ..
    } = description;
    *hostname = hostname
        .chars()
        .take(HOSTNAME_MAX)
        .map(hostname_character)
        .collect();
    for word in [os, arch, engine_version] {
        sanitize_text(word, PLATFORM_FIELD_MAX);
    }
    engine.sanitize();
    if routes.len() > ENTRIES_MAX {
        truncated.push(format!("{ENTRIES_MAX} routes"));
        // Sort routes to private address ranges first, so that truncating the list keeps them. These routes matter
        // most, because they can overlap overlay subnets, which also come from private ranges.
        routes.sort_by_key(|route| (!is_private(route), route.prefix_len(), *route));
        routes.truncate(ENTRIES_MAX);
        routes.shrink_to_fit();
        routes.sort();
    }
    if listening.len() > ENTRIES_MAX {
        truncated.push(format!("{ENTRIES_MAX} listening ports"));
        listening.truncate(ENTRIES_MAX);
        listening.shrink_to_fit();
    }
    if let Some(first) = generic.keys().nth(ENTRIES_MAX).cloned() {
        truncated.push(format!("{ENTRIES_MAX} generic resources"));
        generic.split_off(&first);
    }
    (!truncated.is_empty()).then(|| {
        format!(
            "the node reported more than {}; the excess entries are ignored",
            truncated.join(" and ")
        )
    })
}

/// Returns `character` if it is valid in a host name, and `-` otherwise. RFC 1123 forbids `_`, but it is common and
/// therefore allowed.
fn hostname_character(character: char) -> char {
    let is_usual = character.is_ascii_alphanumeric() || matches!(character, '-' | '.' | '_');
    if is_usual { character } else { '-' }
}

/// Returns whether a route is for a private (RFC 1918) or shared (RFC 6598) IPv4 range.
fn is_private(route: &IpNet) -> bool {
    match route.addr() {
        IpAddr::V4(addr) => addr.is_private() || (addr.octets()[0] == 100 && addr.octets()[1] & 0xc0 == 64),
        IpAddr::V6(_) => false,
    }
}

/// Fails if a node description is invalid, or still too large after [`truncate_description`].
pub(crate) fn check_description(description: &NodeDescription) -> Result<(), Refusal> {
    if description.hostname.is_empty() {
        return Err(Refusal::invalid("hostname", "must be 1 to 255 bytes long"));
    }
    for (kind, amount) in &description.generic {
        validate::generic_kind(kind)?;
        if let GenericAmount::Named(names) = amount {
            validate::generic_names(names)?;
        }
    }
    match encoded_len(description) {
        bytes if bytes > BYTES_MAX => {
            let reason = format!("size of {bytes} bytes exceeds the limit of {BYTES_MAX} bytes");
            Err(Refusal::over_limit("node description", reason))
        }
        _ => Ok(()),
    }
}
