//! Keys for encrypting the state file at rest.

use std::fmt;

/// A key that encrypts the rows of a state file. The caller must store it outside that file.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey {
    /// Key ID, stored in every row that the key encrypts. It must never be reused for another key.
    pub id: u32,
    /// The 256-bit key material.
    pub bytes: [u8; 32],
}

/// Omits the key material so that it cannot leak into logs.
impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKey({})", self.id)
    }
}

/// The current encryption key of a state file, plus previous keys that are used only for decryption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRing {
    current: DataKey,
    previous: Vec<DataKey>,
}

impl KeyRing {
    /// Creates a key ring that contains only `current`.
    pub fn new(current: DataKey) -> Self {
        Self {
            current,
            previous: Vec::new(),
        }
    }

    /// Adds a previous key for decrypting older rows. Those rows are encrypted with the current key when they are
    /// rewritten.
    #[must_use]
    pub fn with_previous(mut self, key: DataKey) -> Self {
        self.previous.push(key);
        self
    }

    pub(super) fn current(&self) -> &DataKey {
        &self.current
    }

    pub(super) fn find(&self, id: u32) -> Option<&DataKey> {
        std::iter::once(&self.current)
            .chain(&self.previous)
            .find(|key| key.id == id)
    }
}

/// The encryption mode of a state file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Encryption {
    /// Rows are stored unencrypted.
    #[default]
    Plaintext,
    /// Rows are encrypted with XChaCha20-Poly1305, using the table name and the row key as associated data.
    Encrypted(KeyRing),
}

impl Encryption {
    /// Checks whether `self` can read data that was written with the encryption mode `earlier`. Returns `None` if it
    /// can, and the ID of the missing key otherwise. Returns `Some(0)` if the data is plaintext but `self` expects
    /// encrypted data.
    pub(super) fn missing_key(&self, earlier: &Self) -> Option<u32> {
        match (self, earlier) {
            (Self::Plaintext, Self::Plaintext) => None,
            (Self::Encrypted(_), Self::Plaintext) => Some(0),
            (Self::Plaintext, Self::Encrypted(keys)) => Some(keys.current().id),
            (Self::Encrypted(now), Self::Encrypted(before)) => Some(before.current())
                .filter(|key| now.find(key.id) != Some(key))
                .map(|key| key.id),
        }
    }
}
