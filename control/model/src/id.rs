//! Object IDs: 128 random bits, written as 25 base36 characters as in Docker Swarm.

use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base36;

/// Length of an ID's text form, in characters.
pub const ID_LEN: usize = 25;

/// A source of randomness for IDs and other random choices.
///
/// The daemon uses the operating system's generator. Simulations use a seeded generator, so that a seed reproduces the
/// same IDs.
pub trait Entropy {
    /// Returns 128 random bits.
    fn next_u128(&mut self) -> u128;

    /// Returns a random number in `0..bound`. `bound` must not be 0.
    fn below(&mut self, bound: u64) -> u64 {
        u64::try_from(self.next_u128() % u128::from(bound.max(1))).unwrap_or(0)
    }
}

/// The error returned when a string is not a valid ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {text:?}: expected {ID_LEN} characters, each a digit or a lowercase letter")]
pub struct ParseIdError {
    /// The invalid input, truncated to 64 characters.
    pub text: String,
}

/// The ID of an object. The marker type `K` prevents mixing up IDs of different kinds of objects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id<K> {
    bits: u128,
    kind: PhantomData<fn() -> K>,
}

impl<K> Id<K> {
    /// Generates a random ID.
    pub fn new(entropy: &mut dyn Entropy) -> Self {
        Self::from_bits(entropy.next_u128())
    }

    /// Creates an ID from its 128-bit value.
    pub const fn from_bits(bits: u128) -> Self {
        Self {
            bits,
            kind: PhantomData,
        }
    }

    /// Returns the ID's 128-bit value.
    pub const fn bits(self) -> u128 {
        self.bits
    }
}

impl<K> fmt::Display for Id<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        base36::format::<ID_LEN, 16>(self.bits.to_be_bytes(), f)
    }
}

impl<K> fmt::Debug for Id<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<K> FromStr for Id<K> {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = Some(text)
            .filter(|text| text.len() == ID_LEN)
            .and_then(base36::parse);
        let bits = bytes.map(u128::from_be_bytes).ok_or_else(|| ParseIdError {
            text: text.chars().take(64).collect(),
        })?;
        Ok(Self::from_bits(bits))
    }
}

impl<K> Serialize for Id<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, K> Deserialize<'de> for Id<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

/// An ID is encoded as 16 bytes, big-endian.
impl<C, K> Encode<C> for Id<K> {
    fn encode<W: Write>(&self, encoder: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        encoder.bytes(&self.bits.to_be_bytes())?.ok()
    }
}

impl<C, K> Decode<'_, C> for Id<K> {
    fn decode(decoder: &mut Decoder<'_>, context: &mut C) -> Result<Self, decode::Error> {
        minicbor::bytes::decode(decoder, context).map(|bytes| Self::from_bits(u128::from_be_bytes(bytes)))
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident => $alias:ident),* $(,)?) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $kind {}
        #[doc = concat!("Identifier of kind [`", stringify!($kind), "`].")]
        pub type $alias = Id<$kind>;
    )*};
}

kinds! {
    /// Marker type for cluster IDs.
    ClusterKind => ClusterId,
    /// Marker type for node IDs.
    NodeKind => NodeId,
    /// Marker type for service IDs.
    ServiceKind => ServiceId,
    /// Marker type for task IDs.
    TaskKind => TaskId,
    /// Marker type for network IDs.
    NetworkKind => NetworkId,
    /// Marker type for secret IDs.
    SecretKind => SecretId,
    /// Marker type for config IDs.
    ConfigKind => ConfigId,
    /// Marker type for the IDs of volume sets.
    VolumeSetKind => VolumeSetId,
    /// Marker type for the IDs that the copies of a volume carry on disk.
    VolumeKind => VolumeId,
    /// Marker type for the store's keys of volumes, which are derived from their names.
    VolumeNameKind => VolumeKey,
    /// Marker type for the store's keys of HTTPS certificates, which are derived from their hosts.
    CertificateKind => CertificateKey,
    /// Marker type for the store's keys of revisions, which are derived from their stacks and numbers.
    RevisionKind => RevisionKey,
    /// Marker type for the IDs of agent sessions.
    SessionKind => SessionId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_as_25_characters() {
        for bits in [0, 1, 35, 36, u128::from(u64::MAX), u128::MAX] {
            let id = NodeId::from_bits(bits);
            assert_eq!(id.to_string().len(), ID_LEN);
            assert_eq!(id.to_string().parse::<NodeId>(), Ok(id));
        }
        assert_eq!(NodeId::from_bits(35).to_string(), "000000000000000000000000z");
    }

    #[test]
    fn parse_rejects_malformed_ids() {
        let too_large = "z".repeat(ID_LEN);
        for text in [
            "",
            "abc",
            "ABCDEFGHIJKLMNOPQRSTUVWXY",
            &too_large,
            "-000000000000000000000000",
        ] {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
    }
}
