//! The binary encoding of the values that meshd stores or sends to other nodes: CBOR (RFC 8949) with numbered fields.
//!
//! Types derive [`minicbor::Encode`] and [`minicbor::Decode`], and give each field and variant a number with `#[n(…)]`.
//! A number is never changed or reused. Names and the order of declaration do not affect the encoding.
//!
//! # Adding a field
//!
//! Give the field the next free number, and make sure that its default value is not encoded. Either use an `Option`,
//! or add `skip_if = "mesh_encoding::is_default"`. Old data then decodes with the default, and a value that does not
//! use the field keeps its old bytes. Managers and agents compare hashes of these bytes across versions.
//!
//! An older meshd ignores the new field. If the field is replicated or sent to other nodes, also add the CBOR tag
//! 60000 + N, where N is the cluster version that introduces the field. [`required_version`] reads these tags, so that
//! a manager can refuse the value until all nodes support it. Tag a new enum variant in the same way.
//!
//! ```
//! #[derive(minicbor::Encode, minicbor::Decode)]
//! struct Spec {
//!     #[n(0)]
//!     replicas: u32,
//!     #[cbor(n(1), tag(60005), skip_if = "mesh_encoding::is_default")]
//!     priority: u32,
//! }
//!
//! let version = |priority| mesh_encoding::required_version(&mesh_encoding::encode(&Spec { replicas: 3, priority }));
//! assert_eq!((version(0), version(5)), (Ok(4), Ok(5)));
//! ```

pub mod foreign;

use std::convert::Infallible;

use minicbor::data::Type;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode};

/// The first supported cluster version. An encoded value requires this version if it contains no version tag.
pub const FIRST_VERSION: u16 = 4;

/// Base of the CBOR tags that mark cluster versions: version N has the tag `VERSION_TAG_BASE + N`. IANA has not
/// assigned these tags.
const VERSION_TAG_BASE: u64 = 60_000;

/// An error decoding a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid encoding of the expected type.
    #[error("{0}")]
    Malformed(String),
    /// More bytes follow the value.
    #[error("found {count} trailing bytes after the value")]
    TrailingBytes { count: usize },
}

impl From<minicbor::decode::Error> for DecodeError {
    fn from(error: minicbor::decode::Error) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Encodes `value`. Equal values have equal encodings.
pub fn encode(value: &impl Encode<()>) -> Vec<u8> {
    let mut bytes = Vec::new();
    append(value, &mut bytes);
    bytes
}

/// Appends the encoding of `value` to `bytes`.
pub fn append(value: &impl Encode<()>, bytes: &mut Vec<u8>) {
    write(value, bytes);
}

/// Returns the length of the encoding of `value` in bytes, without allocating.
pub fn encoded_len(value: &impl Encode<()>) -> usize {
    struct Counter(usize);
    impl Write for Counter {
        type Error = Infallible;
        fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
            self.0 += bytes.len();
            Ok(())
        }
    }
    let mut counter = Counter(0);
    write(value, &mut counter);
    counter.0
}

/// Writes the encoding of `value` to `to`.
///
/// Panics if `value` cannot be encoded. Among the types that minicbor supports, this happens only for a path that is
/// not UTF-8 (use [`foreign`]), a `SystemTime` before 1970 and a mutably borrowed `RefCell`.
fn write(value: &impl Encode<()>, to: impl Write<Error = Infallible>) {
    minicbor::encode(value, to).expect("encoded types should have no unrepresentable values");
}

/// Decodes a value. Fails if `bytes` is not exactly one valid value.
pub fn decode<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    match decode_prefix(bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(DecodeError::TrailingBytes { count: rest.len() }),
    }
}

/// Decodes the value at the start of `bytes`, and also returns the bytes after it. Fails if the value is invalid.
pub fn decode_prefix<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<(T, &'b [u8]), DecodeError> {
    let mut decoder = Decoder::new(bytes);
    Ok((decoder.decode()?, &bytes[decoder.position()..]))
}

/// Returns the lowest cluster version that supports all fields and variants in the encoded value `bytes`. This also
/// works for data from a newer meshd. Fails if `bytes` is not valid CBOR.
pub fn required_version(bytes: &[u8]) -> Result<u16, DecodeError> {
    let (mut decoder, mut version) = (Decoder::new(bytes), FIRST_VERSION);
    while decoder.position() < bytes.len() {
        // For a container, read only the header. The loop then visits its items.
        match decoder.datatype()? {
            Type::Array | Type::ArrayIndef => drop(decoder.array()?),
            Type::Map | Type::MapIndef => drop(decoder.map()?),
            Type::Tag => {
                let tagged = decoder.tag()?.as_u64().saturating_sub(VERSION_TAG_BASE);
                version = version.max(u16::try_from(tagged).unwrap_or(u16::MAX));
            }
            _ => decoder.skip()?,
        }
    }
    Ok(version)
}

/// Returns whether `value` equals its type's default. Use this function in `#[cbor(skip_if = …)]`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Old {
        #[n(0)]
        name: String,
        #[n(1)]
        limit: Option<u32>,
    }

    #[derive(Debug, Default, PartialEq, Encode, Decode)]
    struct New {
        #[n(0)]
        name: String,
        #[n(1)]
        limit: Option<u32>,
        #[cbor(n(2), tag(60005), skip_if = "is_default")]
        priority: u32,
        #[cbor(n(3), tag(60006))]
        mode: Option<Mode>,
    }

    #[derive(Debug, PartialEq, Encode, Decode)]
    enum Mode {
        #[n(0)]
        Plain,
        #[cbor(n(1), tag(60007))]
        Strict,
    }

    #[test]
    fn unused_new_fields_do_not_change_the_encoding() {
        let bytes = encode(&Old {
            name: "web".to_owned(),
            limit: None,
        });
        let new = New {
            name: "web".to_owned(),
            ..New::default()
        };
        assert_eq!((encode(&new), encoded_len(&new)), (bytes.clone(), bytes.len()));
        assert_eq!(decode(&bytes), Ok(new));
    }

    #[test]
    fn newest_field_in_use_determines_required_version() {
        for (priority, mode, version) in [
            (0, None, 4),
            (7, None, 5),
            (0, Some(Mode::Plain), 6),
            (7, Some(Mode::Strict), 7),
        ] {
            let new = New {
                priority,
                mode,
                ..New::default()
            };
            let bytes = encode(&[&new]);
            assert_eq!(required_version(&bytes), Ok(version));
            assert_eq!(decode(&bytes), Ok([new]));
            assert_eq!(
                decode(&bytes),
                Ok([Old {
                    name: String::new(),
                    limit: None
                }])
            );
        }
    }

    #[test]
    fn required_version_ignores_data_that_resembles_a_version_tag() {
        let tag = minicbor::bytes::ByteVec::from(vec![0xd9, 0xea, 0x65]);
        assert_eq!(required_version(&tag), Ok(5));
        assert_eq!(required_version(&encode(&(tag, 60_005))), Ok(4));
    }

    #[test]
    fn truncated_and_trailing_bytes_are_rejected() {
        let bytes = encode(&Old {
            name: "web".to_owned(),
            limit: Some(1),
        });
        assert!(matches!(
            decode::<Old>(&bytes[..3]),
            Err(DecodeError::Malformed(_))
        ));
        assert!(required_version(&bytes[..3]).is_err());
        assert_eq!(
            decode::<Old>(&[&bytes[..], &[0]].concat()),
            Err(DecodeError::TrailingBytes { count: 1 })
        );
    }
}
