//! The host of a route or a certificate.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Encode};

use crate::SyntaxError;

/// A DNS name in lower case, without a trailing dot. A leading `*.` stands for exactly one label (RFC 9525, section
/// 6.3).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Host(#[n(0)] String);

impl Host {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_wildcard(&self) -> bool {
        self.0.starts_with('*')
    }

    /// Returns the wildcard that covers this host, or `None` if the host has only one label.
    pub fn wildcard(&self) -> Option<Self> {
        self.0
            .split_once('.')
            .map(|(_, parent)| Self(["*.", parent].concat()))
    }
}

impl FromStr for Host {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        let text = text.strip_suffix('.').unwrap_or(text);
        let name = text.strip_prefix("*.").unwrap_or(text);
        let is_label = |label: &str| {
            (1..64).contains(&label.len())
                && label.trim_matches('-') == label
                && label
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let is_address = name
            .rsplit('.')
            .take(1)
            .flat_map(str::bytes)
            .all(|byte| byte.is_ascii_digit());
        let is_valid = text.len() <= 253 && name.split('.').all(is_label) && !is_address;
        is_valid
            .then(|| Self(text.to_ascii_lowercase()))
            .ok_or(SyntaxError::Host)
    }
}

impl Borrow<str> for Host {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
