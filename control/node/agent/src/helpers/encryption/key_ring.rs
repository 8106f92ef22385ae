//! This node's private keys for its tunnel.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mesh_encryption::{PrivateKey, PublicKey};
use mesh_identity::files::write_private;
use mesh_model::time::Timestamp;
use minicbor::{Decode, Encode};
use tokio::sync::watch;

/// This node's current and previous private key.
#[derive(Debug, Default, Encode, Decode)]
pub struct KeyRing {
    /// This node's private keys, newest first. The list has at most two entries.
    #[n(0)]
    pub keys: Vec<PrivateKey>,
    /// Time at which this node first saw its newest public key in the assignments from the managers.
    #[n(1)]
    distributed_since: Option<Timestamp>,
}

/// The storage of the node's key ring. Clones share the same state.
///
/// Each change is written at once to the run directory, which is normally a tmpfs. The daemon stores a second copy with
/// the node's identity in the background, so the keys survive a reboot and a slow disk delays nothing.
#[derive(Clone)]
pub struct KeyRingFile {
    path: PathBuf,
    encoded: watch::Sender<Vec<u8>>,
}

impl KeyRingFile {
    /// Reads the file at `path`. Uses the copy from the node's identity, `persisted`, if the file is missing or
    /// invalid.
    pub(super) fn open(path: PathBuf, persisted: Vec<u8>) -> Self {
        let encoded = match std::fs::read(&path) {
            Ok(bytes) if mesh_encoding::decode::<KeyRing>(&bytes).is_ok() => bytes,
            Ok(_) => {
                tracing::error!(path = %path.display(), "the overlay encryption keys are corrupt; replacing the file");
                persisted
            }
            Err(_) => persisted,
        };
        Self {
            path,
            encoded: watch::Sender::new(encoded),
        }
    }

    /// Returns the latest key ring, or `None` if the node has none yet.
    pub(super) fn load(&self) -> Option<KeyRing> {
        mesh_encoding::decode(&self.encoded.borrow()).ok()
    }

    /// Replaces the key ring. Fails if the file cannot be written, but notifies the subscribers even then.
    pub(super) fn store(&self, ring: &KeyRing) -> io::Result<()> {
        let encoded = mesh_encoding::encode(ring);
        self.encoded.send_replace(encoded.clone());
        write_private(&self.path, &encoded)
    }

    /// Subscribes to the encoded key ring.
    pub fn watch(&self) -> watch::Receiver<Vec<u8>> {
        self.encoded.subscribe()
    }
}

impl KeyRing {
    /// Returns a key ring with a new key that is generated from `random`. The current key becomes the previous key.
    pub fn rotated(&self, random: [u8; 32]) -> Self {
        Self {
            keys: [PrivateKey::new(random)]
                .into_iter()
                .chain(self.keys.first().cloned())
                .collect(),
            distributed_since: None,
        }
    }

    /// Records that the managers have started to distribute the newest key. Returns a copy of the key ring with
    /// `distributed_since` set to `now`. Returns `None` if the newest key is not in `distributed_keys`, or if
    /// `distributed_since` is already set. A time in the future counts as unset, because the clock has stepped back.
    pub fn confirmed(&self, distributed_keys: &[PublicKey], now: Timestamp) -> Option<Self> {
        let is_new = self.distributed_since.is_none_or(|since| since > now)
            && distributed_keys.contains(&self.keys.first()?.public());
        is_new.then(|| Self {
            keys: self.keys.clone(),
            distributed_since: Some(now),
        })
    }

    /// Returns the time left until the next key rotation. A rotation is due one `period` after the managers started
    /// distributing the newest key. Returns `None` if they have not started yet.
    pub fn due_in(&self, period: Duration, now: Timestamp) -> Option<Duration> {
        self.distributed_since
            .map(|since| period.saturating_sub(now.since(since)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_interval_does_not_start_until_new_public_key_is_distributed() {
        let (period, late) = (Duration::from_secs(10), Timestamp(1 << 50));
        let ring = KeyRing::default().rotated([1; 32]).rotated([2; 32]);
        let [new, old] = [0, 1].map(|index| ring.keys[index].public());
        assert!(ring.confirmed(&[old], late).is_none() && ring.due_in(period, late).is_none());
        let ring = ring.confirmed(&[new, old], late).unwrap();
        assert!(ring.confirmed(&[new, old], late + period).is_none());
        assert_eq!(
            [late, late + period].map(|now| ring.due_in(period, now)),
            [Some(period), Some(Duration::ZERO)]
        );
        let stepped_back = late - period * 100;
        let restarted = ring.confirmed(&[new, old], stepped_back).unwrap();
        assert_eq!(
            restarted.due_in(period, stepped_back + period),
            Some(Duration::ZERO)
        );
        assert_eq!(
            ring.rotated([3; 32]).keys,
            [3, 2].map(|byte| PrivateKey::new([byte; 32]))
        );
    }
}
