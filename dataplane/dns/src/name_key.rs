//! Lookup keys for DNS names: the lower-case wire format (RFC 1035 section 3.1) without the root label.
//!
//! Keys use the wire format because a label may contain a dot. As text, the single label `tasks.web` would be
//! indistinguishable from a name with two labels.

use std::fmt;

use hickory_proto::rr::Name;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Maximum length of a wire-format name in bytes, excluding the root label (RFC 1035 section 2.3.4).
const KEY_MAX: usize = 254;
const LABEL_MAX: usize = 63;

/// A DNS name in lower-case wire format. Names that differ only in case have the same bytes.
#[derive(Clone)]
pub struct NameKey {
    length: u8,
    bytes: [u8; KEY_MAX],
}

impl NameKey {
    const EMPTY: Self = Self {
        length: 0,
        bytes: [0; KEY_MAX],
    };

    /// Converts a decoded name into a key. Returns `None` if the name exceeds the DNS length limits.
    pub fn of(name: &Name) -> Option<Self> {
        Self::from_labels(name.iter())
    }

    /// Parses a dotted name, with or without a trailing dot. Returns `None` if a label is empty or a length limit is
    /// exceeded.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_suffix('.').unwrap_or(text);
        Self::from_labels(text.split('.').map(str::as_bytes))
    }

    fn from_labels<'a>(labels: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let mut key = Self::EMPTY;
        labels.map(|label| key.push(label)).collect::<Option<()>>()?;
        Some(key)
    }

    fn push(&mut self, label: &[u8]) -> Option<()> {
        let start = usize::from(self.length);
        let end = start + 1 + label.len();
        if label.is_empty() || label.len() > LABEL_MAX || end > KEY_MAX {
            return None;
        }
        self.bytes[start] = u8::try_from(label.len()).ok()?;
        for (to, from) in self.bytes[start + 1..end].iter_mut().zip(label) {
            *to = from.to_ascii_lowercase();
        }
        self.length = u8::try_from(end).ok()?;
        Some(())
    }

    /// Returns the lower-case wire format, without the root label.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    /// Returns the labels from left to right.
    pub fn labels(&self) -> Labels<'_> {
        labels(self.as_bytes())
    }

    /// Returns the wire-format name without its leading underscore labels, such as `_80._tcp` (RFC 8552). The result is
    /// empty if all labels start with an underscore.
    pub fn host(&self) -> &[u8] {
        let mut rest = self.as_bytes();
        while let [length, b'_', ..] = *rest {
            rest = rest.get(1 + usize::from(length)..).unwrap_or_default();
        }
        rest
    }

    /// Returns the wire-format labels that precede `domain`, or `None` if the name is not a subdomain of `domain`.
    pub fn strip_domain(&self, domain: &[u8]) -> Option<&[u8]> {
        let (all, mut at) = (self.as_bytes(), 0);
        while let Some(length) = all.get(at).filter(|_| all.len() - at >= domain.len()) {
            if all[at..] == *domain {
                return Some(&all[..at]).filter(|before| !before.is_empty());
            }
            at += 1 + usize::from(*length);
        }
        None
    }

    /// Parses a reverse name in `in-addr.arpa` or `ip6.arpa` into an address range. For example, `1.0.10.in-addr.arpa`
    /// yields 10.0.1.0/24. Returns `None` for other names.
    ///
    /// The returned `bool` is `false` if the name starts with extra labels that are not part of the address, as in
    /// `foo.1.0.10.in-addr.arpa`.
    pub fn reverse_range(&self) -> Option<(IpNet, bool)> {
        if !self.as_bytes().ends_with(b"\x04arpa") {
            return None;
        }
        let labels: Vec<&[u8]> = self.labels().collect();
        let (range, used, rest) = match labels.as_slice() {
            [rest @ .., b"in-addr", b"arpa"] => {
                let (octets, used) = digits::<4>(rest, decimal);
                (Ipv4Net::new(octets.into(), 8 * used).ok()?.into(), used, rest)
            }
            [rest @ .., b"ip6", b"arpa"] => {
                let (nibbles, used) = digits::<32>(rest, nibble);
                let address = nibbles
                    .iter()
                    .fold(0, |bits, nibble| (bits << 4) | u128::from(*nibble));
                (Ipv6Net::new(address.into(), 4 * used).ok()?.into(), used, rest)
            }
            _ => return None,
        };
        Some((range, usize::from(used) == rest.len()))
    }
}

/// Parses up to `COUNT` labels of a reverse DNS name into the parts of an IP address. The callback `read` converts one
/// label into one part. Parsing goes from right to left, and stops at the first label for which `read` returns `None`.
/// Returns the parts, padded with zeros, and the number of labels parsed.
fn digits<const COUNT: usize>(labels: &[&[u8]], read: fn(&[u8]) -> Option<u8>) -> ([u8; COUNT], u8) {
    let (mut digits, mut used) = ([0; COUNT], 0);
    for (to, digit) in digits
        .iter_mut()
        .zip(labels.iter().rev().map_while(|label| read(label)))
    {
        *to = digit;
        used += 1;
    }
    (digits, used)
}

/// Splits a wire-format name into the leading labels and the last label. Returns `None` if it has fewer than two
/// labels.
pub fn split_last(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let last = Labels { rest: name }.last()?;
    let rest = name.len().checked_sub(last.len() + 1)?;
    (rest > 0).then(|| name.split_at(rest))
}

/// Returns the labels of a wire-format name from left to right.
pub fn labels(name: &[u8]) -> Labels<'_> {
    Labels { rest: name }
}

/// Formats the name in dotted notation, for logs.
impl fmt::Display for NameKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.labels()
            .try_for_each(|label| write!(f, "{}.", label.escape_ascii()))
    }
}

impl fmt::Debug for NameKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An iterator over the labels of a wire-format name, without their length bytes.
#[derive(Clone)]
pub struct Labels<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Labels<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (&length, rest) = self.rest.split_first()?;
        let (label, rest) = rest.split_at_checked(usize::from(length))?;
        self.rest = rest;
        Some(label)
    }
}

/// Parses a decimal octet of an `in-addr.arpa` name. Signs and leading zeros are rejected.
fn decimal(label: &[u8]) -> Option<u8> {
    let plain = label.iter().all(u8::is_ascii_digit) && (label.len() == 1 || label.first() != Some(&b'0'));
    plain.then(|| std::str::from_utf8(label).ok()?.parse().ok())?
}

fn nibble(label: &[u8]) -> Option<u8> {
    match label {
        [digit @ b'0'..=b'9'] => Some(digit - b'0'),
        [letter @ b'a'..=b'f'] => Some(letter - b'a' + 10),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    fn key(text: &str) -> NameKey {
        NameKey::parse(text).unwrap()
    }

    #[test]
    fn dns_names_are_equal_regardless_of_case_and_trailing_dot() {
        assert_eq!(key("Web.Net.").as_bytes(), b"\x03web\x03net");
        assert_eq!(key("web.net").as_bytes(), key("WEB.NET").as_bytes());
        let name = Name::from_ascii("Web.NET.").unwrap();
        assert_eq!(NameKey::of(&name).unwrap().as_bytes(), b"\x03web\x03net");
        assert!(NameKey::of(&Name::root()).unwrap().as_bytes().is_empty());
    }

    #[test]
    fn dot_inside_label_is_not_a_separator() {
        let one = Name::from_labels([b"tasks.web".as_slice()]).unwrap();
        assert_ne!(NameKey::of(&one).unwrap().as_bytes(), key("tasks.web").as_bytes());
    }

    #[test]
    fn parse_rejects_invalid_names() {
        for text in [
            "",
            "..",
            "a..b",
            ".a",
            &"x".repeat(64),
            &vec!["x".repeat(63); 4].join("."),
        ] {
            assert!(NameKey::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn dns_name_can_be_split_before_its_last_label() {
        let last = |text| split_last(key(text).as_bytes()).map(|(rest, last)| (rest.to_vec(), last.to_vec()));
        assert_eq!(
            last("tasks.web.net"),
            Some((b"\x05tasks\x03web".to_vec(), b"\x03net".to_vec()))
        );
        assert_eq!(last("web"), None);
    }

    #[test]
    fn host_part_of_name_excludes_leading_labels_that_start_with_underscore() {
        for (name, host) in [
            ("_80._tcp.web.net", "web.net"),
            ("_tcp.web", "web"),
            ("web._tcp", "web._tcp"),
        ] {
            assert_eq!(key(name).host(), key(host).as_bytes(), "{name}");
        }
        assert!(key("_80._tcp").host().is_empty());
    }

    #[test]
    fn domain_suffix_matches_only_at_label_boundary() {
        let before = |name, domain| key(name).strip_domain(key(domain).as_bytes()).map(<[u8]>::to_vec);
        assert_eq!(
            before("tasks.web.corp.example", "corp.example"),
            Some(b"\x05tasks\x03web".to_vec())
        );
        for (name, domain) in [
            ("corp.example", "corp.example"),
            ("web.xcorp", "corp"),
            ("a", "b.c"),
            ("a.b", "a"),
        ] {
            assert_eq!(before(name, domain), None, "{name} {domain}");
        }
        // This single label ends in the wire-format bytes of `corp`. It is not a subdomain of `corp`, because the match
        // does not start at a label boundary.
        let odd = Name::from_labels([b"a\x04corp".as_slice()]).unwrap();
        assert_eq!(
            NameKey::of(&odd).unwrap().strip_domain(key("corp").as_bytes()),
            None
        );
    }

    #[test]
    fn reverse_dns_names_are_parsed_into_address_ranges() {
        let six = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa";
        for (name, range, is_own) in [
            ("4.3.2.10.IN-ADDR.arpa", "10.2.3.4/32", true),
            ("3.2.10.in-addr.arpa", "10.2.3.0/24", true),
            ("in-addr.arpa", "0.0.0.0/0", true),
            ("b._dns-sd._udp.0.3.2.10.in-addr.arpa", "10.2.3.0/32", false),
            ("256.3.2.10.in-addr.arpa", "10.2.3.0/24", false),
            ("04.3.2.10.in-addr.arpa", "10.2.3.0/24", false),
            ("+4.3.2.10.in-addr.arpa", "10.2.3.0/24", false),
            ("5.4.3.2.10.in-addr.arpa", "10.2.3.4/32", false),
            (six, "2001:db8::1/128", true),
            ("8.b.d.0.1.0.0.2.ip6.arpa", "2001:db8::/32", true),
            ("ip6.arpa", "::/0", true),
        ] {
            assert_eq!(
                key(name).reverse_range(),
                Some((range.parse().unwrap(), is_own)),
                "{name}"
            );
        }
        for no in ["4.3.2.10.in-addr.example", "arpa", "4.3.2.10.arpa"] {
            assert_eq!(key(no).reverse_range(), None, "{no}");
        }
    }

    proptest! {
        #[test]
        fn ip_address_can_be_recovered_from_its_reverse_dns_name(v4: u32, v6: u128) {
            for address in [IpAddr::from(Ipv4Addr::from(v4)), IpAddr::from(Ipv6Addr::from(v6))] {
                let key = NameKey::of(&Name::from(address)).unwrap();
                prop_assert_eq!(key.reverse_range(), Some((address.into(), true)));
            }
        }

        #[test]
        fn encoded_name_has_one_extra_byte_per_label(text: String) {
            if let Some(key) = NameKey::parse(&text) {
                prop_assert_eq!(key.labels().map(|label| label.len() + 1).sum::<usize>(), key.as_bytes().len());
            }
        }
    }
}
