//! The encrypted file format of cluster backups. The plaintext is a snapshot of the store.
//!
//! Argon2id (RFC 9106) derives a key from the passphrase, and XChaCha20-Poly1305 encrypts the whole snapshot as one
//! message, with the header as associated data. Decryption therefore detects any truncation or alteration before it
//! returns a byte.
//!
//! | Bytes | Field |
//! |---|---|
//! | 8 | The magic bytes `MESHBAK1` |
//! | 4 | Argon2's memory size in KiB, big-endian |
//! | 4 | Argon2's number of passes, big-endian |
//! | 16 | The salt |
//! | 8 | The key check value, which is the part of Argon2's output that follows the 32-byte key |
//! | 24 | The nonce |
//! | rest | The ciphertext and the 16-byte tag |

use argon2::{Algorithm, Argon2, Block, Params, Version};
use mesh_model::id::Entropy;
use zeroize::Zeroizing;

use crate::aead::{self, KEY_LEN, SymmetricKey};

const MAGIC: &[u8; 8] = b"MESHBAK1";
const SALT_LEN: usize = 16;
const CHECK_LEN: usize = 8;

/// Argon2's degree of parallelism.
const LANES: u32 = 4;

/// The cost of deriving the key of a backup from its passphrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KdfCost {
    memory_kib: u32,
    passes: u32,
}

impl KdfCost {
    /// The key derivation cost for a human-chosen passphrase, as recommended by RFC 9106, section 4.
    pub const PASSPHRASE: Self = Self {
        memory_kib: 64 << 10,
        passes: 3,
    };

    /// The minimum key derivation cost. Use it only for a passphrase with 256 random bits, which cannot be guessed.
    pub const RANDOM_KEY: Self = Self {
        memory_kib: 8 * LANES,
        passes: 1,
    };

    /// The highest cost that a backup's header may specify. The key is derived before the header can be authenticated,
    /// so without a limit a forged file could exhaust memory or CPU time.
    const MAX: Self = Self {
        memory_kib: 256 << 10,
        passes: 8,
    };
}

/// An error from encrypting or decrypting a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("the file is not a cluster backup, or was written by a newer meshd")]
    UnknownFormat,
    #[error("the backup is truncated or was altered; use another copy")]
    Corrupt,
    #[error("the passphrase or key is wrong, or the header of the backup was altered")]
    WrongKey,
    #[error(
        "the backup demands an unsupported key derivation cost ({memory_kib} KiB, {passes} passes), so its \
         header was probably altered; use another copy"
    )]
    UnsupportedCost { memory_kib: u32, passes: u32 },
    #[error("the cluster state is too large to encrypt")]
    TooLarge,
}

/// Encrypts `snapshot` with a key that is derived from `passphrase`. Fails if the snapshot is larger than 256 GiB.
pub fn encrypt(
    snapshot: &[u8],
    passphrase: &[u8],
    cost: KdfCost,
    entropy: &mut dyn Entropy,
) -> Result<Vec<u8>, BackupError> {
    let salt = entropy.next_u128().to_be_bytes();
    let (key, check) = derive_key(passphrase, &salt, cost)?;
    let header = [
        MAGIC.as_slice(),
        &cost.memory_kib.to_be_bytes(),
        &cost.passes.to_be_bytes(),
        &salt,
        &check,
    ]
    .concat();
    let encrypted = aead::encrypt(&key, &header, snapshot, entropy).ok_or(BackupError::TooLarge)?;
    Ok([header, encrypted].concat())
}

/// Fails unless `start`, the beginning of a file, has the magic bytes of a backup.
pub fn check_format(start: &[u8]) -> Result<(), BackupError> {
    if start.starts_with(MAGIC) {
        Ok(())
    } else {
        Err(BackupError::UnknownFormat)
    }
}

/// Returns the snapshot in the backup `file`. Fails if the passphrase is wrong or the file was changed in any way.
pub fn decrypt(file: &[u8], passphrase: &[u8]) -> Result<Zeroizing<Vec<u8>>, BackupError> {
    check_format(file)?;
    let mut rest = &file[MAGIC.len()..];
    let memory_kib = u32::from_be_bytes(take(&mut rest)?);
    let passes = u32::from_be_bytes(take(&mut rest)?);
    let salt = take(&mut rest)?;
    let stored_check: [u8; CHECK_LEN] = take(&mut rest)?;
    let (key, check) = derive_key(passphrase, &salt, KdfCost { memory_kib, passes })?;
    if check != stored_check {
        return Err(BackupError::WrongKey);
    }
    aead::decrypt(&key, &file[..file.len() - rest.len()], rest).ok_or(BackupError::Corrupt)
}

/// Removes the first `N` bytes from `bytes` and returns them.
fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], BackupError> {
    let (first, rest) = bytes.split_first_chunk().ok_or(BackupError::Corrupt)?;
    *bytes = rest;
    Ok(*first)
}

/// Returns the encryption key and the key check value. Fails if `cost` is invalid or too high.
fn derive_key(
    passphrase: &[u8],
    salt: &[u8; SALT_LEN],
    KdfCost { memory_kib, passes }: KdfCost,
) -> Result<(SymmetricKey, [u8; CHECK_LEN]), BackupError> {
    let unsupported = BackupError::UnsupportedCost { memory_kib, passes };
    if memory_kib > KdfCost::MAX.memory_kib || passes > KdfCost::MAX.passes {
        return Err(unsupported);
    }
    let params = Params::new(memory_kib, passes, LANES, None).map_err(|_| unsupported)?;
    let mut memory = Zeroizing::new(vec![Block::default(); params.block_count()]);
    let mut output = Zeroizing::new([0; KEY_LEN + CHECK_LEN]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into_with_memory(passphrase, salt, output.as_mut_slice(), memory.as_mut_slice())
        .map_err(|_| unsupported)?;
    let mut rest = output.as_slice();
    Ok((Zeroizing::new(take(&mut rest)?), take(&mut rest)?))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::prelude::BASE64_STANDARD;

    use super::*;
    use crate::testing::Counting;

    const KEY: &[u8] = b"correct horse";
    const SNAPSHOT: &[u8] = b"cluster state";

    fn file() -> Vec<u8> {
        encrypt(SNAPSHOT, KEY, KdfCost::RANDOM_KEY, &mut Counting::default()).unwrap()
    }

    #[test]
    fn backup_decrypts_only_with_its_passphrase() {
        assert_eq!(*decrypt(&file(), KEY).unwrap(), SNAPSHOT);
        assert_eq!(decrypt(&file(), b"correct horsf"), Err(BackupError::WrongKey));
    }

    /// Decrypts a sample backup that was built with libargon2 and libsodium, following the documented file format.
    #[test]
    fn backup_from_independent_implementation_decrypts() {
        let sample = "TUVTSEJBSzEAAABAAAAAAjhxG7Pmvyu6g6pR7lahVBdKhx+SjID4lGZ19LX1aqnh\
                      kgoiHJ2OptvtzUePkJe+JDPaYiQ/1qDEZ+AAedzRt68wcokwelkD7yFQvlsR";
        assert_eq!(
            *decrypt(&BASE64_STANDARD.decode(sample).unwrap(), KEY).unwrap(),
            SNAPSHOT
        );
    }

    #[test]
    fn truncated_or_extended_backup_is_rejected() {
        let file = file();
        for length in 0..file.len() {
            let expected = if length < MAGIC.len() {
                BackupError::UnknownFormat
            } else {
                BackupError::Corrupt
            };
            assert_eq!(decrypt(&file[..length], KEY), Err(expected), "{length} bytes");
        }
        assert_eq!(decrypt(&[file, vec![0]].concat(), KEY), Err(BackupError::Corrupt));
    }

    #[test]
    fn altered_backup_is_rejected() {
        let file = file();
        for index in 0..file.len() {
            let mut altered = file.clone();
            altered[index] ^= 4;
            assert!(decrypt(&altered, KEY).is_err(), "byte {index}");
        }
    }

    #[test]
    fn excessive_kdf_cost_is_rejected() {
        for (memory_kib, passes) in [((256 << 10) + 1, 1), (32, 9), (u32::MAX, u32::MAX), (0, 0)] {
            let mut file = file();
            file[8..16].copy_from_slice(&[memory_kib, passes].map(u32::to_be_bytes).concat());
            assert_eq!(
                decrypt(&file, KEY),
                Err(BackupError::UnsupportedCost { memory_kib, passes })
            );
        }
    }
}
