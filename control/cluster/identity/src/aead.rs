//! Authenticated encryption of key files and backups with XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha), whose nonces
//! are long enough to be chosen at random.
//!
//! The output is the nonce followed by the ciphertext and the tag. Decryption requires the same associated data
//! (`context`).

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{Key, KeyInit, XChaCha20Poly1305, XNonce};
use mesh_model::id::Entropy;
use zeroize::Zeroizing;

/// Key size in bytes.
pub(crate) const KEY_LEN: usize = 32;

const NONCE_LEN: usize = 24;

/// A symmetric key that is zeroed when dropped.
pub(crate) type SymmetricKey = Zeroizing<[u8; KEY_LEN]>;

/// Generates a random key.
pub(crate) fn new_key(entropy: &mut dyn Entropy) -> SymmetricKey {
    Zeroizing::new(random(entropy))
}

/// Returns `N` random bytes.
fn random<const N: usize>(entropy: &mut dyn Entropy) -> [u8; N] {
    let mut bytes = [0; N];
    for part in bytes.chunks_mut(16) {
        part.copy_from_slice(&entropy.next_u128().to_be_bytes()[..part.len()]);
    }
    bytes
}

/// Encrypts `plain` with `context` as associated data. Returns `None` if the input exceeds the cipher's limit of 256
/// GiB.
pub(crate) fn encrypt(
    key: &SymmetricKey,
    context: &[u8],
    plain: &[u8],
    entropy: &mut dyn Entropy,
) -> Option<Vec<u8>> {
    let nonce: [u8; NONCE_LEN] = random(entropy);
    let payload = Payload {
        msg: plain,
        aad: context,
    };
    let text = cipher(key).encrypt(&XNonce::from(nonce), payload).ok()?;
    Some([nonce.as_slice(), &text].concat())
}

/// Decrypts the output of [`encrypt`]. Returns `None` if the key or the context is wrong, or if the data was modified.
pub(crate) fn decrypt(key: &SymmetricKey, context: &[u8], encrypted: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (nonce, text) = encrypted.split_first_chunk::<NONCE_LEN>()?;
    let payload = Payload {
        msg: text,
        aad: context,
    };
    cipher(key)
        .decrypt(&XNonce::from(*nonce), payload)
        .ok()
        .map(Zeroizing::new)
}

fn cipher(key: &SymmetricKey) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new(&Key::from(**key))
}
