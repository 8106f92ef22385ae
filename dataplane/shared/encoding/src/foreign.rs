//! Encodings for types of other crates that minicbor does not support. Select them on a field with
//! `#[cbor(n(…), with = "mesh_encoding::foreign")]`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use minicbor::decode::Error as DecodeError;
use minicbor::encode::{Error, Write};
use minicbor::{Decode, Decoder, Encode, Encoder};

/// A type that this module can encode and decode.
pub trait Foreign: Sized {
    /// Writes the value. Fails if the writer fails.
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>>;

    /// Reads a value. Fails if the input is invalid.
    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError>;
}

/// Encodes a field. The code that minicbor derives calls this function.
pub fn encode<C, T: Foreign, W: Write>(
    value: &T,
    encoder: &mut Encoder<W>,
    _: &mut C,
) -> Result<(), Error<W::Error>> {
    value.encode_to(encoder)
}

/// Decodes a field. The code that minicbor derives calls this function.
pub fn decode<C, T: Foreign>(decoder: &mut Decoder<'_>, _: &mut C) -> Result<T, DecodeError> {
    T::decode_from(decoder)
}

/// A type that minicbor supports and that does not borrow from its input.
pub trait Owned: Encode<()> + for<'b> Decode<'b, ()> {}

impl<T: Encode<()> + for<'b> Decode<'b, ()>> Owned for T {}

/// An adapter for decoding a [`Foreign`] type inside one of minicbor's containers.
struct Item<T>(T);

impl<C, T: Foreign> Decode<'_, C> for Item<T> {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, DecodeError> {
        T::decode_from(decoder).map(Self)
    }
}

/// Encodes a subnet as an array of its address and prefix length.
impl Foreign for IpNet {
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
        encoder.encode((self.addr(), self.prefix_len()))?.ok()
    }

    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let (address, prefix_len) = decoder.decode()?;
        Self::new(address, prefix_len).map_err(DecodeError::message)
    }
}

/// Encodes a path as a byte string, because a path need not be UTF-8.
impl Foreign for PathBuf {
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
        encoder.bytes(self.as_os_str().as_bytes())?.ok()
    }

    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        Ok(OsStr::from_bytes(decoder.bytes()?).into())
    }
}

impl<T: Owned> Foreign for Arc<T> {
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
        encoder.encode(&**self)?.ok()
    }

    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        decoder.decode().map(Self::new)
    }
}

impl<K: Owned + Ord + Clone, V: Owned + Clone> Foreign for OrdMap<K, V> {
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
        encoder.map(self.len() as u64)?;
        self.iter()
            .try_for_each(|(key, value)| encoder.encode(key)?.encode(value)?.ok())
    }

    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        decoder.map_iter::<K, V>()?.collect()
    }
}

impl<T: Owned + Ord + Clone> Foreign for OrdSet<T> {
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
        encoder.array(self.len() as u64)?;
        self.iter().try_for_each(|item| encoder.encode(item)?.ok())
    }

    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        decoder.array_iter::<T>()?.collect()
    }
}

impl<T: Foreign> Foreign for Option<T> {
    fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
        match self {
            Some(value) => value.encode_to(encoder),
            None => encoder.null()?.ok(),
        }
    }

    fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        Ok(decoder.decode::<Option<Item<T>>>()?.map(|item| item.0))
    }
}

macro_rules! sequence {
    ($collection:ident $(, $bound:ident)?) => {
        impl<T: Foreign $(+ $bound)?> Foreign for $collection<T> {
            fn encode_to<W: Write>(&self, encoder: &mut Encoder<W>) -> Result<(), Error<W::Error>> {
                encoder.array(self.len() as u64)?;
                self.iter().try_for_each(|item| item.encode_to(encoder))
            }

            fn decode_from(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
                decoder.array_iter::<Item<T>>()?.map(|item| Ok(item?.0)).collect()
            }
        }
    };
}
sequence!(Vec);
sequence!(BTreeSet, Ord);

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Sample {
        #[cbor(n(0), with = "super")]
        routes: Vec<IpNet>,
        #[cbor(n(1), with = "super")]
        path: Option<PathBuf>,
    }

    #[test]
    fn decoding_accepts_non_utf8_path_and_rejects_invalid_subnet() {
        let path = Some(OsStr::from_bytes(b"\xff").into());
        let sample = Sample {
            routes: vec!["10.0.0.0/8".parse().unwrap()],
            path,
        };
        assert_eq!(crate::decode(&crate::encode(&sample)), Ok(sample));
        let too_long = crate::encode(&([(std::net::IpAddr::from([10, 0, 0, 0]), 33_u8)],));
        assert!(
            crate::decode::<Sample>(&too_long)
                .unwrap_err()
                .to_string()
                .contains("prefix length")
        );
    }
}
