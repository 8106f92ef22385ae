//! Nothing: what is tested here stands in the folders beside this one, one test program each.

/// How often a property is tried: as often as the issue that names it says in `make test-long`, fewer times in
/// `make test`.
pub fn count(short: usize, long: usize) -> usize {
    if std::env::var_os("MESH_LONG").is_some_and(|value| !value.is_empty()) { long } else { short }
}
