//! X25519 node keys (RFC 7748).

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use boringtun::x25519;
use minicbor::{Decode, Encode};

/// A node's private key. `Debug` prints only the corresponding public key.
///
/// ```
/// use mesh_encryption::{PrivateKey, PublicKey};
///
/// // A real key needs 32 bytes from a cryptographically secure random number generator.
/// let public = PrivateKey::new([7; 32]).public();
/// assert_eq!(PublicKey::parse(&public.to_string()), Some(public));
/// ```
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct PrivateKey(#[cbor(n(0), with = "minicbor::bytes")] [u8; 32]);

impl PrivateKey {
    /// Creates a key from 32 cryptographically random bytes.
    pub const fn new(random: [u8; 32]) -> Self {
        Self(random)
    }

    /// Returns the corresponding public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&self.secret()).to_bytes())
    }

    pub(crate) fn secret(&self) -> x25519::StaticSecret {
        self.0.into()
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key of {}", self.public())
    }
}

/// A node's public key. `Display` formats it as Base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct PublicKey(#[cbor(n(0), with = "minicbor::bytes")] pub(crate) [u8; 32]);

impl PublicKey {
    /// Parses a Base64-encoded key. Returns `None` unless `text` decodes to exactly 32 bytes.
    pub fn parse(text: &str) -> Option<Self> {
        STANDARD.decode(text).ok()?.try_into().ok().map(Self)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}
