//! Top-level domains of the Internet, which a network or a service of the cluster may be called like: `app`, `dev`.

use std::collections::HashSet;
use std::sync::LazyLock;

static DOMAINS: LazyLock<HashSet<&str>> =
    LazyLock::new(|| include_str!("top_level_domains.txt").split_whitespace().collect());

/// Those that are reserved for names inside of a company or a cloud (ICANN resolution 2024.07.29.06; RFC 6762).
const PRIVATE: [&str; 2] = ["internal", "local"];

/// Whether others have names that end so, too. `label` is in lower case.
pub fn is_top_level_domain(label: &str) -> bool {
    DOMAINS.contains(label) || PRIVATE.contains(&label)
}
