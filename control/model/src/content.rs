//! Secrets and configs, which tasks receive as files.
//!
//! The API returns the data of a config, but never that of a secret. Otherwise they behave alike, so both use the type
//! [`Content`]. `mesh_core::store::ContentKind` defines the differences.

use std::fmt;
use std::sync::Arc;

use minicbor::encode::{self, Write};
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

use crate::id::{ConfigKind, Id, SecretKind};
use crate::label;
use crate::name::ContentName;
use crate::object::{Meta, ObjectKind};
use crate::spec::{FileTarget, Labels};

/// Directory inside the container in which a secret is mounted if its target path is relative.
pub const SECRETS_DIR: &str = "/run/secrets";

/// Sensitive data that tasks receive as a file. The API never returns the data.
pub type Secret = Content<SecretKind>;

/// Non-sensitive data that tasks receive as a file. Users can read the data through the API.
pub type Config = Content<ConfigKind>;

/// A stored secret or config, depending on `K`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Content<K> {
    #[cbor(n(0), bound = "K: Sized")]
    pub id: Id<K>,
    #[n(1)]
    pub meta: Meta,
    #[n(2)]
    pub spec: ContentSpec,
}

/// The user-supplied definition of a secret or config. Only the labels can be updated.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ContentSpec {
    /// The name, which is unique among secrets or among configs.
    #[n(0)]
    pub name: ContentName,
    #[n(1)]
    pub labels: Labels,
    /// The contents of the file.
    #[n(2)]
    pub data: Data,
}

impl ContentSpec {
    /// Returns the part of the secret or config that is sent to nodes.
    pub fn view(&self) -> ContentView {
        ContentView {
            data: self.data.clone(),
            is_template: self.labels.contains_key(label::TEMPLATE),
        }
    }
}

/// Splits the name of a secret or config into its base and its version: `key.v2` is version 2 of `key`, which is version 1.
pub fn split_version(name: &str) -> (&str, u32) {
    name.rsplit_once(".v")
        .and_then(|(base, number)| Some((base, number.parse().ok()?)))
        .unwrap_or((name, 1))
}

/// The data of a secret or config, as sent to nodes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ContentView {
    #[n(0)]
    pub data: Data,
    /// Whether the data is a [template](crate::template) that is rendered for each task.
    #[n(1)]
    pub is_template: bool,
}

/// The bytes of a secret or config.
///
/// `Debug` hides them so that they cannot end up in logs. Use [`Data::expose`] to read them. Clones share the buffer.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Data(Arc<[u8]>);

impl Data {
    pub fn new(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }

    /// Returns the bytes. The caller must not log them.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Data(…)")
    }
}

impl<C> Encode<C> for Data {
    fn encode<W: Write>(&self, encoder: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        encoder.bytes(&self.0)?.ok()
    }
}

impl<C> Decode<'_, C> for Data {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        decoder.bytes().map(Self::new)
    }
}

/// Returns the normalised absolute path of a secret's or config's file inside the task.
pub fn content_path(kind: ObjectKind, file: &FileTarget) -> String {
    let root = if kind == ObjectKind::Secret {
        SECRETS_DIR
    } else {
        ""
    };
    let whole = match file.path.strip_prefix('/') {
        Some(rest) => rest.to_owned(),
        None => format!("{root}/{}", file.path),
    };
    let parts = whole.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.flat_map(|part| ["/", part]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_data_is_unchanged_after_encoding_and_decoding() {
        for bytes in [vec![], vec![0, 255, 10], vec![7; 1000 << 10]] {
            let encoded = mesh_encoding::encode(&Data::new(bytes.clone()));
            assert!(
                encoded.len() <= bytes.len() + 5,
                "the encoding adds only a length prefix"
            );
            assert_eq!(mesh_encoding::decode::<Data>(&encoded).unwrap().expose(), bytes);
        }
    }
}
