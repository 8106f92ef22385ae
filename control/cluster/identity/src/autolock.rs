//! Autolock, which protects a manager's keys at rest.
//!
//! One key file stores the node's TLS key and the data keys, which encrypt the Raft state. The file is encrypted with
//! the cluster's unlock key. With autolock enabled, the unlock key is not stored on the machine, and an operator must
//! supply it after the daemon starts. With autolock disabled, the unlock key is stored in the key file.
//!
//! When the unlock key changes, the daemon also rotates the data key and re-encrypts the Raft state (see
//! `control/daemon/src/keys.rs`).

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD as BASE64;
use mesh_model::id::Entropy;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::aead::{self, KEY_LEN, SymmetricKey};
use crate::data_keys::DataKeys;

const PREFIX: &str = "SWMKEY-1-";

/// Prefix of every key file. The prefix is also used as the associated data when the keys are encrypted.
const MAGIC: &[u8; 8] = b"MESHKEY1";

const CHECK_LEN: usize = 8;

/// An error parsing an unlock key, or parsing, encrypting or decrypting a key file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The text is not a valid unlock key.
    #[error("invalid unlock key: {reason}; the expected format is SWMKEY-1-<43 characters>")]
    InvalidText { reason: &'static str },
    /// The key file is locked, so the unlock key is required.
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" \
         to unlock it."
    )]
    Locked,
    /// An unlock key was provided, but the key file is not locked.
    #[error("swarm is not locked")]
    NotLocked,
    /// The unlock key is wrong. It may belong to another cluster or predate a key rotation.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongKey,
    /// The key file is corrupt.
    #[error("invalid manager key file: {reason}")]
    Corrupt { reason: &'static str },
}

/// The 256-bit key that encrypts each manager's key file.
///
/// Its text format is Swarm's: `SWMKEY-1-` followed by unpadded base64. The `Debug` output omits the key.
#[derive(Clone)]
pub struct UnlockKey(SymmetricKey);

impl UnlockKey {
    /// Generates a random key.
    pub fn new(entropy: &mut dyn Entropy) -> Self {
        Self(aead::new_key(entropy))
    }

    /// Compares two keys in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        let pairs = self.0.iter().zip(other.0.iter());
        let difference = pairs.fold(0, |seen, (ours, theirs)| seen | (ours ^ theirs));
        std::hint::black_box(difference) == 0
    }

    /// Returns a truncated hash of this unlock key. The key file stores the hash so that a wrong unlock key can be
    /// distinguished from a corrupt file. The hash does not reveal the key, which is 256 random bits.
    fn check(&self) -> [u8; CHECK_LEN] {
        let digest = Sha256::new()
            .chain_update(b"unlock key check\0")
            .chain_update(*self.0)
            .finalize();
        std::array::from_fn(|index| digest[index])
    }
}

impl fmt::Display for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", *Zeroizing::new(BASE64.encode(*self.0)))
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(…)")
    }
}

impl FromStr for UnlockKey {
    type Err = LockError;

    fn from_str(text: &str) -> Result<Self, LockError> {
        let refused = |reason| LockError::InvalidText { reason };
        let text = text
            .trim()
            .strip_prefix(PREFIX)
            .ok_or(refused("the key does not begin with SWMKEY-1-"))?;
        let bytes = BASE64
            .decode(text)
            .map_err(|_| refused("the text after SWMKEY-1- is not valid base64"))?;
        let bytes = Zeroizing::new(bytes);
        let key = <[u8; KEY_LEN]>::try_from(bytes.as_slice())
            .map_err(|_| refused("the decoded key is not 32 bytes long"))?;
        Ok(Self(Zeroizing::new(key)))
    }
}

/// The decrypted contents of a key file.
#[derive(Clone)]
pub struct ManagerKeys {
    /// Keys that encrypt the Raft log and snapshots.
    pub data: DataKeys,
    /// The node's certificate and private key as PEM (see [`crate::tls::NodeIdentity::to_pem`]).
    pub node_pem: Zeroizing<String>,
}

impl fmt::Debug for ManagerKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagerKeys")
            .field("data", &self.data)
            .finish_non_exhaustive()
    }
}

impl ManagerKeys {
    /// Serializes the length of the data keys (4 bytes, big-endian), the data keys, and the node's PEM.
    fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        let data = self.data.to_bytes();
        let len = u32::try_from(data.len()).unwrap_or(u32::MAX).to_be_bytes();
        Zeroizing::new([len.as_slice(), &data, self.node_pem.as_bytes()].concat())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first_chunk::<4>()?;
        let (data, node) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*len)).ok()?)?;
        let node_pem = Zeroizing::new(std::str::from_utf8(node).ok()?.to_owned());
        Some(Self {
            data: DataKeys::from_bytes(data)?,
            node_pem,
        })
    }
}

/// A manager's keys in their encrypted, on-disk form.
#[derive(Debug, Clone)]
pub struct KeyFile {
    check: [u8; CHECK_LEN],
    /// The unlock key, which is stored in the file only if autolock is disabled.
    stored_unlock_key: Option<UnlockKey>,
    encrypted: Vec<u8>,
}

impl KeyFile {
    /// Encrypts `keys` with the unlock key. Unless `autolock` is set, the unlock key is stored in the file too.
    pub fn encrypt(
        keys: &ManagerKeys,
        unlock: &UnlockKey,
        autolock: bool,
        entropy: &mut dyn Entropy,
    ) -> Result<Self, LockError> {
        let encrypted =
            aead::encrypt(&unlock.0, MAGIC, &keys.to_bytes(), entropy).ok_or(LockError::Corrupt {
                reason: "the keys are too large to encrypt",
            })?;
        let stored_key = (!autolock).then(|| unlock.clone());
        Ok(Self {
            check: unlock.check(),
            stored_unlock_key: stored_key,
            encrypted,
        })
    }

    /// Returns whether an operator must supply the unlock key.
    pub fn is_locked(&self) -> bool {
        self.stored_unlock_key.is_none()
    }

    /// Decrypts the keys with the unlock key that is stored in the file. Fails if the file is corrupt, or if it
    /// contains no unlock key because autolock is enabled.
    pub fn open(&self) -> Result<ManagerKeys, LockError> {
        let key = self.stored_unlock_key.as_ref().ok_or(LockError::Locked)?;
        self.open_with(key)?.ok_or(LockError::Corrupt {
            reason: "the keys failed their integrity check",
        })
    }

    /// Returns the stored unlock key. Fails if the file is locked.
    pub fn unlock_key(&self) -> Result<&UnlockKey, LockError> {
        self.stored_unlock_key.as_ref().ok_or(LockError::Locked)
    }

    /// Decrypts a locked file with `key`. Fails if the file is not locked, the key is wrong or the file is corrupt.
    pub fn unlock(&self, key: &UnlockKey) -> Result<ManagerKeys, LockError> {
        if !self.is_locked() {
            return Err(LockError::NotLocked);
        }
        match self.open_with(key)? {
            Some(keys) => Ok(keys),
            None if key.check() == self.check => Err(LockError::Corrupt {
                reason: "the keys failed their integrity check",
            }),
            None => Err(LockError::WrongKey),
        }
    }

    /// Decrypts the keys. Returns `None` if `key` is wrong or the ciphertext was modified.
    fn open_with(&self, key: &UnlockKey) -> Result<Option<ManagerKeys>, LockError> {
        let Some(bytes) = aead::decrypt(&key.0, MAGIC, &self.encrypted) else {
            return Ok(None);
        };
        let keys = ManagerKeys::from_bytes(&bytes);
        keys.map(Some).ok_or(LockError::Corrupt {
            reason: "the decrypted keys have an unknown format",
        })
    }

    /// Serializes the key file. The fields are the magic bytes, a flag byte, the unlock key (only if the flag is 1), a
    /// truncated hash of the unlock key, and the encrypted keys.
    pub fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(MAGIC.to_vec());
        bytes.push(u8::from(!self.is_locked()));
        if let Some(key) = &self.stored_unlock_key {
            bytes.extend_from_slice(&*key.0);
        }
        bytes.extend_from_slice(&self.check);
        bytes.extend_from_slice(&self.encrypted);
        bytes
    }

    /// Parses the output of [`Self::to_bytes`]. Fails if the header is invalid or truncated.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, LockError> {
        const TRUNCATED: LockError = LockError::Corrupt {
            reason: "the file is truncated",
        };
        let rest = bytes.strip_prefix(MAGIC).ok_or(LockError::Corrupt {
            reason: "the file header is invalid",
        })?;
        let (stored_key, rest) = match rest.split_first().ok_or(TRUNCATED)? {
            (0, rest) => (None, rest),
            (1, rest) => {
                let (key, rest) = rest.split_first_chunk::<KEY_LEN>().ok_or(TRUNCATED)?;
                (Some(UnlockKey(Zeroizing::new(*key))), rest)
            }
            _ => {
                return Err(LockError::Corrupt {
                    reason: "the byte that indicates whether the file is locked is neither 0 nor 1",
                });
            }
        };
        let (check, encrypted) = rest.split_first_chunk::<CHECK_LEN>().ok_or(TRUNCATED)?;
        Ok(Self {
            check: *check,
            stored_unlock_key: stored_key,
            encrypted: encrypted.to_vec(),
        })
    }
}

#[cfg(test)]
mod tests;
