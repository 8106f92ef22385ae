//! Validated names for services, networks, secrets and configs, and checks for host names and DNS aliases.

use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Decoder, Encode, decode};
use sha2::{Digest, Sha256};

pub use crate::label::NAME_MAX;
use crate::label::is_name;

/// The error returned when a string is not a valid [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("name must be valid as a DNS name component")]
pub struct NameError {
    /// The invalid input, truncated to 64 characters.
    pub text: String,
}

/// The name of a service or network.
///
/// As in Swarm, a name has 1 to 63 letters, digits, `-` or `_`, and starts and ends with a letter or digit. Case is
/// preserved, but DNS lookups ignore it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode)]
#[cbor(transparent)]
pub struct Name(#[n(0)] String);

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if is_name(text) {
            Ok(Self(text.to_owned()))
        } else {
            Err(NameError {
                text: text.chars().take(64).collect(),
            })
        }
    }
}

impl<C> Decode<'_, C> for Name {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        Self::try_from(decoder.str()?.to_owned()).map_err(decode::Error::message)
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Name prefix of the internal services that attach standalone containers to networks. The rest of the name is a random
/// ID.
pub const SANDBOX_PREFIX: &str = "run-";

/// Returns whether `name` has the form `run-ID`. Such names belong to the internal services that attach standalone
/// containers to networks.
pub fn is_sandbox(name: &str) -> bool {
    name.strip_prefix(SANDBOX_PREFIX)
        .is_some_and(|id| id.parse::<crate::id::ServiceId>().is_ok())
}

/// Maximum length of a host name that Linux accepts, in bytes (sethostname(2)).
const HOSTNAME_MAX: usize = 64;

/// Returns whether `text` is a valid container host name of at most 64 bytes. The syntax is that of RFC 1123 section
/// 2.1, except that `_` is also allowed inside a label.
pub fn is_container_hostname(text: &str) -> bool {
    text.len() <= HOSTNAME_MAX && text.split('.').all(is_name)
}

/// Maximum length of a DNS name in text form, without a trailing dot (RFC 1035 section 2.3.4).
const DNS_NAME_MAX: usize = 253;

/// Returns whether `text` is a valid network alias, such as `cache` or `login.example.com`.
pub fn is_alias(text: &str) -> bool {
    text.len() <= DNS_NAME_MAX && text.split('.').all(is_name)
}

/// Returns whether `text` starts with `tasks.`. Such names cannot be aliases or host names, because `tasks.NAME`
/// resolves to a service's tasks.
pub fn is_reserved(text: &str) -> bool {
    text.split_once('.')
        .is_some_and(|(first, _)| first.eq_ignore_ascii_case("tasks"))
}

/// Returns the first 16 hexadecimal digits of the SHA-256 of the lowercased service name.
///
/// A node that does not need a service's name receives and stores only this digest. The node's DNS server hashes each
/// queried name and compares the result with the stored digests.
pub fn digest(name: &str) -> String {
    let whole = Sha256::digest(name.to_ascii_lowercase());
    format!("{:016x}", u64::from_be_bytes(whole.as_chunks().0[0]))
}

/// Returns whether `text` is a valid node name: an RFC 1123 host name of at most 63 bytes.
pub fn is_node_name(text: &str) -> bool {
    text.len() <= NAME_MAX && !text.contains('_') && is_container_hostname(text)
}

/// Maximum length of a secret's or config's name in bytes, as in Swarm.
pub const CONTENT_NAME_MAX: usize = 64;

/// The error returned when a string is not a valid [`ContentName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ContentNameError {
    /// The name is empty.
    #[error("name must be provided")]
    Missing,
    /// The name is too long or contains invalid characters.
    #[error(
        "invalid name, only {CONTENT_NAME_MAX} [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]"
    )]
    Characters,
}

/// The name of a secret or config.
///
/// As in Swarm, a name has 1 to 64 letters, digits, `-`, `_` or `.`, and starts and ends with a letter or digit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode)]
#[cbor(transparent)]
pub struct ContentName(#[n(0)] String);

impl ContentName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ContentName {
    type Err = ContentNameError;

    fn from_str(text: &str) -> Result<Self, ContentNameError> {
        let bytes = text.as_bytes();
        let ends = [bytes.first(), bytes.last()]
            .into_iter()
            .all(|edge| edge.is_some_and(u8::is_ascii_alphanumeric));
        let inner = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        match text {
            "" => Err(ContentNameError::Missing),
            _ if ends && bytes.len() <= CONTENT_NAME_MAX && bytes.iter().all(inner) => {
                Ok(Self(text.to_owned()))
            }
            _ => Err(ContentNameError::Characters),
        }
    }
}

impl<C> Decode<'_, C> for ContentName {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        Self::try_from(decoder.str()?.to_owned()).map_err(decode::Error::message)
    }
}

impl TryFrom<String> for ContentName {
    type Error = ContentNameError;
    fn try_from(text: String) -> Result<Self, ContentNameError> {
        text.parse()
    }
}

impl fmt::Display for ContentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_names_follow_swarm_rules() {
        for good in ["a", "web", "Web_1", "a-b", "1", &"x".repeat(63)] {
            assert!(good.parse::<Name>().is_ok(), "{good}");
        }
        for bad in ["", "-web", "web-", "_w", "we b", "we.b", "wéb", &"x".repeat(64)] {
            assert!(bad.parse::<Name>().is_err(), "{bad}");
        }
    }

    #[test]
    fn underscores_are_valid_in_container_hostnames_but_not_in_node_names() {
        for good in ["a", "a.b-c.d", "1", &"x".repeat(63)] {
            assert!(is_container_hostname(good) && is_node_name(good), "{good}");
        }
        for good in ["app_1", "a_b.c_d", &format!("{}.y", "x".repeat(62))] {
            assert!(is_container_hostname(good) && !is_node_name(good), "{good}");
        }
        for bad in [
            "",
            "-a",
            "a-",
            "_a",
            "a_",
            "a..b",
            ".a",
            "a b",
            "é",
            &"x".repeat(64),
            &"x.".repeat(33),
        ] {
            assert!(!is_container_hostname(bad) && !is_node_name(bad), "{bad}");
        }
    }

    #[test]
    fn alias_may_contain_dots_but_cannot_start_with_reserved_prefix() {
        for good in ["a", "login.example.com", "tasks", "web.tasks", "app_1.b"] {
            assert!(is_alias(good) && !is_reserved(good), "{good}");
        }
        for bad in [
            "",
            ".",
            "a.",
            "a..b",
            "-a.b",
            "a b",
            &vec!["x".repeat(63); 4].join("."),
        ] {
            assert!(!is_alias(bad), "{bad}");
        }
        assert!(is_reserved("tasks.web") && is_reserved("Tasks.a.b"));
    }

    #[test]
    fn secret_names_follow_swarm_rules() {
        for good in ["a", "db.password", "Key_1", "a-b", "9", &"x".repeat(64)] {
            assert!(good.parse::<ContentName>().is_ok(), "{good}");
        }
        for bad in [".a", "a.", "-a", "a_", "a b", "a/b", "é", &"x".repeat(65)] {
            assert_eq!(
                bad.parse::<ContentName>(),
                Err(ContentNameError::Characters),
                "{bad}"
            );
        }
        assert_eq!("".parse::<ContentName>(), Err(ContentNameError::Missing));
    }
}
