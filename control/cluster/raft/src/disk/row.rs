//! The on-disk encoding of a row. Every row of every table passes through [`encode`] and [`decode`].
//!
//! An encrypted row consists of a format byte, the key ID (4 bytes, little-endian), a random 24-byte nonce, and the
//! XChaCha20-Poly1305 ciphertext and tag. The table name and the row key are the associated data, so a row that is
//! copied to another table or key fails authentication.

use std::borrow::Cow;

use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};

use super::encryption::{DataKey, Encryption};

/// Format byte of a plaintext row.
const PLAINTEXT: u8 = 1;

/// Format byte of an encrypted row.
const ENCRYPTED: u8 = 2;

const NONCE_BYTES: usize = 24;

/// Maximum size of a row's value in bytes. Snapshots are split across rows, but a larger log entry is rejected.
pub(super) const MAX_VALUE_BYTES: usize = 24 << 20;

/// Upper bound on the number of bytes that encoding adds to a value.
const OVERHEAD: usize = 64;

/// The table and key that identify a row in the Raft database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RowId<'a> {
    pub table: &'static str,
    pub key: RowKey<'a>,
}

/// The lookup key of a row within its table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowKey<'a> {
    Name(&'a str),
    Number(u64),
}

impl std::fmt::Display for RowId<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.key {
            RowKey::Name(name) => write!(f, "row {name} of {}", self.table),
            RowKey::Number(number) => write!(f, "row {number} of {}", self.table),
        }
    }
}

impl RowId<'_> {
    /// Returns the AEAD associated data for this row: the table name, a zero byte and the row key. Table names contain
    /// no zero byte, so the result is unique to this row.
    fn associated_data(&self) -> Vec<u8> {
        let mut data = self.table.as_bytes().to_vec();
        data.push(0);
        match self.key {
            RowKey::Name(name) => data.extend_from_slice(name.as_bytes()),
            RowKey::Number(number) => data.extend_from_slice(&number.to_le_bytes()),
        }
        data
    }
}

/// An error encoding or decoding a row.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RowDecodeError {
    /// The row is truncated.
    #[error("{row} is too short")]
    Short { row: String },
    /// The format byte is unknown.
    #[error("{row} has unknown format version {found}")]
    Format { row: String, found: u8 },
    /// The value exceeds `MAX_VALUE_BYTES`.
    #[error("{row} is too large ({bytes} bytes)")]
    TooLarge { row: String, bytes: usize },
    /// The row is plaintext, although the database is encrypted.
    #[error("{row} is not encrypted")]
    NotEncrypted { row: String },
    /// The row's encryption key was not provided.
    #[error("{row} is encrypted with key {key}, which is not available")]
    NoKey { row: String, key: u32 },
    /// Authentication failed, for example because the row was modified or copied from another row.
    #[error("{row} failed its integrity check: the row was modified or the encryption key is wrong")]
    Forged { row: String },
}

/// Encodes `value` for storage as the row `id`, encrypting it if required. Fails if `value` is too large.
pub(super) fn encode(
    encryption: &Encryption,
    id: RowId<'_>,
    value: &[u8],
) -> Result<Vec<u8>, RowDecodeError> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(RowDecodeError::TooLarge {
            row: id.to_string(),
            bytes: value.len(),
        });
    }
    let mut row = Vec::with_capacity(value.len() + OVERHEAD);
    match encryption {
        Encryption::Plaintext => {
            row.push(PLAINTEXT);
            row.extend_from_slice(value);
        }
        Encryption::Encrypted(keys) => {
            let nonce: [u8; NONCE_BYTES] = rand::random();
            row.push(ENCRYPTED);
            row.extend_from_slice(&keys.current().id.to_le_bytes());
            row.extend_from_slice(&nonce);
            let payload = Payload {
                msg: value,
                aad: &id.associated_data(),
            };
            let ciphertext = cipher(keys.current()).encrypt(&XNonce::from(nonce), payload);
            row.append(&mut ciphertext.map_err(|_| RowDecodeError::Forged { row: id.to_string() })?);
        }
    }
    Ok(row)
}

/// Decodes the bytes stored as the row `id`. Fails if they are malformed or cannot be decrypted and authenticated.
pub(super) fn decode<'a>(
    encryption: &Encryption,
    id: RowId<'_>,
    row: &'a [u8],
) -> Result<Cow<'a, [u8]>, RowDecodeError> {
    let at = || id.to_string();
    if row.len() > MAX_VALUE_BYTES + OVERHEAD {
        return Err(RowDecodeError::TooLarge {
            row: at(),
            bytes: row.len(),
        });
    }
    match (row, encryption) {
        ([], _) => Err(RowDecodeError::Short { row: at() }),
        ([PLAINTEXT, ..], Encryption::Encrypted(_)) => Err(RowDecodeError::NotEncrypted { row: at() }),
        ([PLAINTEXT, value @ ..], _) => Ok(Cow::Borrowed(value)),
        ([ENCRYPTED, rest @ ..], _) => decrypt(encryption, id, rest).map(Cow::Owned),
        ([found, ..], _) => Err(RowDecodeError::Format {
            row: at(),
            found: *found,
        }),
    }
}

/// Returns whether `row` already uses the current encryption mode and key.
pub(super) fn has_current_key(encryption: &Encryption, row: &[u8]) -> bool {
    match (row, encryption) {
        ([PLAINTEXT, ..], Encryption::Plaintext) => true,
        ([ENCRYPTED, rest @ ..], Encryption::Encrypted(keys)) => {
            rest.starts_with(&keys.current().id.to_le_bytes())
        }
        _ => false,
    }
}

fn decrypt(encryption: &Encryption, id: RowId<'_>, rest: &[u8]) -> Result<Vec<u8>, RowDecodeError> {
    let at = || id.to_string();
    let short = || RowDecodeError::Short { row: id.to_string() };
    let (key_id, rest) = rest.split_first_chunk::<4>().ok_or_else(short)?;
    let (nonce, msg) = rest.split_first_chunk::<NONCE_BYTES>().ok_or_else(short)?;
    let key_id = u32::from_le_bytes(*key_id);
    let key = match encryption {
        Encryption::Plaintext => None,
        Encryption::Encrypted(keys) => keys.find(key_id),
    };
    let key = key.ok_or_else(|| RowDecodeError::NoKey {
        row: at(),
        key: key_id,
    })?;
    let payload = Payload {
        msg,
        aad: &id.associated_data(),
    };
    cipher(key)
        .decrypt(&XNonce::from(*nonce), payload)
        .map_err(|_| RowDecodeError::Forged { row: at() })
}

fn cipher(key: &DataKey) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new(&Key::from(key.bytes))
}

#[cfg(test)]
mod tests {
    use super::super::encryption::KeyRing;
    use super::*;

    const ROW: RowId<'static> = RowId {
        table: "log",
        key: RowKey::Number(7),
    };

    fn key(id: u32) -> DataKey {
        DataKey {
            id,
            bytes: [u8::try_from(id).expect("value should fit the integer type"); 32],
        }
    }

    fn encrypted_with(id: u32) -> Encryption {
        Encryption::Encrypted(KeyRing::new(key(id)))
    }

    fn row_7() -> String {
        "row 7 of log".to_owned()
    }

    #[test]
    fn row_round_trips_and_malformed_row_is_rejected() {
        for encryption in [Encryption::Plaintext, encrypted_with(1)] {
            let row = encode(&encryption, ROW, b"value").expect("encoding should succeed");
            assert_eq!(decode(&encryption, ROW, &row).as_deref(), Ok(&b"value"[..]));
            assert_eq!(
                decode(&encryption, ROW, &[]),
                Err(RowDecodeError::Short { row: row_7() })
            );
            assert_eq!(
                decode(&encryption, ROW, &[9, 1]),
                Err(RowDecodeError::Format {
                    row: row_7(),
                    found: 9
                })
            );
        }
    }

    #[test]
    fn oversized_row_is_rejected() {
        let large = vec![PLAINTEXT; MAX_VALUE_BYTES + 1];
        let refused = RowDecodeError::TooLarge {
            row: row_7(),
            bytes: MAX_VALUE_BYTES + 1,
        };
        assert_eq!(encode(&Encryption::Plaintext, ROW, &large), Err(refused));
        let row = vec![PLAINTEXT; MAX_VALUE_BYTES + OVERHEAD + 1];
        assert!(matches!(
            decode(&Encryption::Plaintext, ROW, &row),
            Err(RowDecodeError::TooLarge { .. })
        ));
    }

    #[test]
    fn encrypted_row_is_rejected_if_any_bit_is_flipped() {
        let encryption =
            Encryption::Encrypted(KeyRing::new(key(1)).with_previous(key(2)).with_previous(key(3)));
        let row = encode(&encryption, ROW, b"a secret").expect("encoding should succeed");
        for bit in 0..row.len() * 8 {
            let mut flipped = row.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let refused = decode(&encryption, ROW, &flipped).expect_err("a modified row should be rejected");
            assert!(refused.to_string().contains("row 7 of log"), "{refused}");
        }
    }

    #[test]
    fn decryption_requires_same_row_id_and_key() {
        let row = encode(&encrypted_with(1), ROW, b"value").expect("encoding should succeed");
        let broken = |id: RowId<'_>| Err(RowDecodeError::Forged { row: id.to_string() });
        for other in [
            RowId {
                table: "log",
                key: RowKey::Number(8),
            },
            RowId {
                table: "snapshot",
                key: RowKey::Number(7),
            },
            RowId {
                table: "meta",
                key: RowKey::Name("node"),
            },
        ] {
            assert_eq!(decode(&encrypted_with(1), other, &row), broken(other));
        }
        let no_key = Err(RowDecodeError::NoKey { row: row_7(), key: 1 });
        assert_eq!(decode(&encrypted_with(2), ROW, &row), no_key);
        assert_eq!(decode(&Encryption::Plaintext, ROW, &row), no_key);
        let wrong = Encryption::Encrypted(KeyRing::new(DataKey {
            id: 1,
            bytes: [9; 32],
        }));
        assert_eq!(decode(&wrong, ROW, &row), broken(ROW));
        let rotated = Encryption::Encrypted(KeyRing::new(key(2)).with_previous(key(1)));
        assert_eq!(decode(&rotated, ROW, &row).as_deref(), Ok(&b"value"[..]));
    }

    #[test]
    fn plaintext_row_in_encrypted_file_is_rejected() {
        let row = encode(&Encryption::Plaintext, ROW, b"value").expect("encoding should succeed");
        assert_eq!(
            decode(&encrypted_with(1), ROW, &row),
            Err(RowDecodeError::NotEncrypted { row: row_7() })
        );
    }
}
