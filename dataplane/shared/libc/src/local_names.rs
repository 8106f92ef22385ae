//! Recognises the host names that mean the local machine.

/// Returns whether `name` is `localhost` or one of its subdomains, which RFC 6761 section 6.3 reserves for loopback.
pub fn is_localhost(name: &str) -> bool {
    let top_level = name.trim_end_matches('.').rsplit('.').next();
    top_level.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
}

/// Compares two host names, ignoring case and a final dot.
pub fn is_same_name(left: &str, right: &str) -> bool {
    left.trim_end_matches('.')
        .eq_ignore_ascii_case(right.trim_end_matches('.'))
}

/// Returns whether `hosts`, the text of a hosts(5) file, has an address for `name`.
pub fn is_listed(hosts: &str, name: &str) -> bool {
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    let mut names = entries.flat_map(|entry| entry.split_whitespace().skip(1));
    names.any(|listed| listed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_top_level_localhost_is_loopback() {
        for name in ["localhost", "LocalHost.", "a.b.localhost"] {
            assert!(is_localhost(name), "{name}");
        }
        for name in ["", "mylocalhost", "localhost.example.com"] {
            assert!(!is_localhost(name), "{name}");
        }
    }

    #[test]
    fn hosts_file_lists_aliases_but_not_comments() {
        let hosts = "127.0.0.2\tfirst App.localhost # old.localhost\n";
        assert!(is_listed(hosts, "app.localhost"));
        assert!(!is_listed(hosts, "old.localhost"));
    }
}
