//! The data encryption keys for a manager's Raft log and snapshots.
//!
//! The newest key encrypts new data. Older keys are kept only to decrypt data written before a rotation. The encryption
//! itself is done by the `mesh-raft` crate.
//!
//! Invariant: there is always a newest key, and key IDs are unique.

use mesh_model::id::Entropy;
use zeroize::Zeroizing;

use crate::aead::{self, KEY_LEN, SymmetricKey};

/// Size in bytes of a serialized key ID. The ID is stored as a big-endian integer.
const NUMBER_LEN: usize = 4;

/// A manager's current and previous data encryption keys. The `Debug` output shows only their IDs.
#[derive(Clone)]
pub struct DataKeys {
    older: Vec<DataKey>,
    newest: DataKey,
}

/// A key ID and its key material.
type DataKey = (u32, SymmetricKey);

impl std::fmt::Debug for DataKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("DataKeys")
            .field(&self.iter().map(|(number, _)| number).collect::<Vec<_>>())
            .finish()
    }
}

impl DataKeys {
    /// Generates a manager's first key, with ID 1.
    pub fn create(entropy: &mut dyn Entropy) -> Self {
        Self {
            older: Vec::new(),
            newest: (1, aead::new_key(entropy)),
        }
    }

    /// Generates a new current key and keeps the previous one for decryption.
    pub fn rotate(&mut self, entropy: &mut dyn Entropy) {
        let newest = (self.newest.0.wrapping_add(1), aead::new_key(entropy));
        self.older.push(std::mem::replace(&mut self.newest, newest));
    }

    /// Discards all but the newest key. Call this only after all data has been re-encrypted.
    pub fn retire_older(&mut self) {
        self.older.clear();
    }

    /// Returns the ID and the bytes of the key that encrypts new data.
    pub fn newest(&self) -> (u32, &[u8; KEY_LEN]) {
        (self.newest.0, &self.newest.1)
    }

    /// Returns the IDs and the bytes of the previous keys, which are used only for decryption.
    pub fn older(&self) -> impl Iterator<Item = (u32, &[u8; KEY_LEN])> {
        self.older.iter().map(|(number, key)| (*number, &**key))
    }

    fn iter(&self) -> impl Iterator<Item = (u32, &[u8; KEY_LEN])> {
        self.older().chain([self.newest()])
    }

    /// Serializes each key as its ID followed by its bytes, with the newest key last.
    pub(crate) fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(
            (NUMBER_LEN + KEY_LEN) * (self.older.len() + 1),
        ));
        for (number, key) in self.iter() {
            bytes.extend_from_slice(&number.to_be_bytes());
            bytes.extend_from_slice(key);
        }
        bytes
    }

    /// Parses the output of [`Self::to_bytes`]. Returns `None` if the input is empty or has an invalid length.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut keys = Vec::new();
        let mut rest = bytes;
        while let Some((number, after)) = rest.split_first_chunk::<NUMBER_LEN>() {
            let (key, after) = after.split_first_chunk::<KEY_LEN>()?;
            keys.push((u32::from_be_bytes(*number), Zeroizing::new(*key)));
            rest = after;
        }
        let newest = keys.pop().filter(|_| rest.is_empty())?;
        Some(Self { older: keys, newest })
    }
}

#[cfg(test)]
mod tests;
