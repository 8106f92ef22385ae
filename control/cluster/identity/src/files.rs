//! On-disk storage for a node's keys and certificates. Files are replaced atomically and are readable only by their
//! owner.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::autolock::{KeyFile, LockError};
use crate::error::IdentityError;
use crate::tls::NodeIdentity;
use crate::trust::TrustBundle;

const TRUST: &str = "ca.crt";
const TRUST_COPY: &str = "ca.crt.copy";
const NODE: &str = "node.pem";
const KEYS: &str = "manager.keys";

const CHECKSUM_PREFIX: &str = "# sha256 ";

/// Length in bytes of the checksum line at the end of a PEM file: the prefix, 64 hex digits and a newline.
const CHECKSUM_LINE_LEN: usize = CHECKSUM_PREFIX.len() + 64 + 1;

/// An error accessing or parsing one of the node's local state files.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file could not be read or written.
    #[error("{path}: {source}")]
    Access { path: PathBuf, source: io::Error },
    /// The file has invalid contents.
    #[error("{path} is corrupt ({reason})")]
    Corrupt { path: PathBuf, reason: String },
    /// The file is not corrupt, but this meshd does not support its format version or cluster version.
    #[error("cannot use {path}: {reason}")]
    Incompatible { path: PathBuf, reason: String },
}

/// Atomically replaces `path` with a file of mode 0600 that contains `bytes`. After a crash, the file has either the
/// old or the new contents.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, bytes, OpenOptions::new().create(true).truncate(true))
}

/// Works like [`write_private`], but is safe to use in a directory that other users can write to. Never opens an
/// existing file, which could be another user's symlink or FIFO.
pub fn write_private_in_shared_dir(path: &Path, bytes: &[u8]) -> io::Result<()> {
    drop(fs::remove_file(path.with_added_extension("new")));
    replace(path, bytes, OpenOptions::new().create_new(true))
}

/// Writes `bytes` to a temporary file that is opened with `options`, and renames that file to `path`.
fn replace(path: &Path, bytes: &[u8], options: &mut OpenOptions) -> io::Result<()> {
    let temp_path = path.with_added_extension("new");
    let mut file = options.write(true).mode(0o600).open(&temp_path)?;
    // Remove an incomplete file, which could otherwise keep the disk full.
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(&temp_path)))?;
    fs::rename(&temp_path, path)?;
    sync_dir(path)
}

/// Creates a directory and any missing parents with mode 0700.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn sync_dir(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => File::open(dir)?.sync_all(),
        _ => File::open(".")?.sync_all(),
    }
}

/// The directory that stores a node's trusted roots and its own certificate and key.
///
/// The roots are in `ca.crt`. A worker's certificate and key are in `node.pem`, and a manager's are in the encrypted
/// `manager.keys`. Each of these is a single file so that it can be replaced atomically. During a role change both
/// identity files can exist briefly, in which case `manager.keys` takes precedence.
#[derive(Debug, Clone)]
pub struct IdentityDir {
    path: PathBuf,
}

impl IdentityDir {
    /// Creates a handle for the directory at `path`. The directory is created on the first save.
    pub fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// Saves the trusted root certificates to two files, so that either file can be repaired from the other.
    pub fn save_trust(&self, trust: &TrustBundle) -> Result<(), IdentityError> {
        self.write_text(TRUST_COPY, &trust.to_pem())?;
        self.write_text(TRUST, &trust.to_pem())
    }

    /// Loads the trusted root certificates. Fails if the file is unreadable or corrupt.
    pub fn load_trust(&self) -> Result<TrustBundle, IdentityError> {
        TrustBundle::from_pem(&self.read_text(TRUST)?).map_err(|error| self.corrupt(TRUST, error))
    }

    /// Loads the second copy of the trusted root certificates. Fails if the file is unreadable or corrupt.
    pub fn load_trust_copy(&self) -> Result<TrustBundle, IdentityError> {
        TrustBundle::from_pem(&self.read_text(TRUST_COPY)?).map_err(|error| self.corrupt(TRUST_COPY, error))
    }

    /// Saves a worker's certificate and key, then removes any manager key file.
    pub fn save_node(&self, identity: &NodeIdentity) -> Result<(), IdentityError> {
        self.write_text(NODE, identity.to_pem())?;
        self.remove(KEYS)
    }

    /// Loads a worker's certificate and key. Fails if the file is unreadable or corrupt.
    pub fn load_node(&self) -> Result<NodeIdentity, IdentityError> {
        let pem = Zeroizing::new(self.read_text(NODE)?);
        NodeIdentity::from_pem(&pem).map_err(|error| self.corrupt(NODE, error))
    }

    /// Saves a manager's key file, then removes any unencrypted worker certificate and key.
    pub fn save_keys(&self, keys: &KeyFile) -> Result<(), IdentityError> {
        self.write(KEYS, &keys.to_bytes())?;
        self.remove(NODE)
    }

    /// Loads a manager's key file. Returns `None` if it does not exist, as on a worker.
    pub fn load_keys(&self) -> Result<Option<KeyFile>, IdentityError> {
        match self.read(KEYS) {
            Ok(bytes) => KeyFile::from_bytes(&bytes)
                .map(Some)
                .map_err(|error| self.corrupt(KEYS, error.into())),
            Err(IdentityError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Converts an error from decrypting the manager's key file. Adds the file's path if the file is corrupt.
    pub fn key_file_error(&self, error: LockError) -> IdentityError {
        match error {
            LockError::Corrupt { .. } => self.corrupt(KEYS, error.into()),
            error => error.into(),
        }
    }

    fn read(&self, name: &str) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        let path = self.path.join(name);
        fs::read(&path)
            .map(Zeroizing::new)
            .map_err(|source| IdentityError::File { path, source })
    }

    /// Reads a text file, verifies its trailing checksum line, and returns the text without that line.
    fn read_text(&self, name: &str) -> Result<String, IdentityError> {
        let path = self.path.join(name);
        let mut text = fs::read_to_string(&path).map_err(|source| match source.kind() {
            io::ErrorKind::InvalidData => self.corrupt(name, invalid_contents("not valid UTF-8")),
            _ => IdentityError::File { path, source },
        })?;
        let length = text.len().saturating_sub(CHECKSUM_LINE_LEN);
        let kept = text
            .get(length..)
            .ok_or_else(|| self.corrupt(name, invalid_contents("the checksum line is missing")))?;
        if kept != checksum_line(&text[..length]) {
            return Err(self.corrupt(name, invalid_contents("checksum mismatch")));
        }
        text.truncate(length);
        Ok(text)
    }

    fn write_text(&self, name: &str, text: &str) -> Result<(), IdentityError> {
        self.write(
            name,
            Zeroizing::new([text, &checksum_line(text)].concat()).as_bytes(),
        )
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
        let path = self.path.join(name);
        create_private_dir(&self.path)
            .and_then(|()| write_private(&path, bytes))
            .map_err(|source| IdentityError::File { path, source })
    }

    fn remove(&self, name: &str) -> Result<(), IdentityError> {
        let path = self.path.join(name);
        match fs::remove_file(&path).and_then(|()| sync_dir(&path)) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(IdentityError::File { path, source })
            }
            _ => Ok(()),
        }
    }

    fn corrupt(&self, name: &str, source: IdentityError) -> IdentityError {
        IdentityError::Corrupt {
            path: self.path.join(name),
            source: Box::new(source),
        }
    }
}

/// Returns the checksum line that is appended to a PEM file. It detects bit flips that would still yield a parsable
/// certificate. PEM parsers ignore the line.
fn checksum_line(text: &str) -> String {
    format!("{CHECKSUM_PREFIX}{}\n", hex::encode(Sha256::digest(text)))
}

fn invalid_contents(reason: &str) -> IdentityError {
    IdentityError::Certificate {
        what: "invalid file contents",
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, PermissionsExt};

    use mesh_model::id::NodeId;
    use mesh_model::spec::Role;

    use super::*;
    use crate::autolock::{ManagerKeys, UnlockKey};
    use crate::data_keys::DataKeys;
    use crate::testing::{Counting, authority, node};

    fn files(dir: &Path) -> IdentityDir {
        IdentityDir::new(dir.join("identity"))
    }

    fn key_file(identity: &NodeIdentity, autolock: bool) -> KeyFile {
        let mut entropy = Counting::default();
        let keys = ManagerKeys {
            data: DataKeys::create(&mut entropy),
            node_pem: identity.to_pem().clone(),
        };
        KeyFile::encrypt(&keys, &UnlockKey::new(&mut entropy), autolock, &mut entropy).unwrap()
    }

    #[test]
    fn saved_key_files_can_be_loaded_and_have_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path());
        let identity = node(&authority(), 1, Role::Worker);
        files.save_node(&identity).unwrap();
        assert_eq!(files.load_node().unwrap().peer().node, NodeId::from_bits(1));
        let mode = |name| fs::metadata(files.path.join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(NODE), 0o600);
        files.save_keys(&key_file(&identity, true)).unwrap();
        assert_eq!(mode(KEYS), 0o600);
    }

    #[test]
    fn trusted_roots_are_saved_and_loaded_during_ca_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path());
        let (old, new) = (authority(), authority());
        let cross = old.cross_sign(&new).unwrap();
        let both = TrustBundle::rotating(old.root().clone(), new.root().clone(), cross).unwrap();
        for trust in [both, TrustBundle::single(new.root().clone())] {
            files.save_trust(&trust).unwrap();
            assert_eq!(files.load_trust().unwrap(), trust);
        }
    }

    #[test]
    fn saving_worker_key_file_removes_manager_key_file_and_vice_versa() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path());
        let identity = node(&authority(), 1, Role::Manager);
        files.save_node(&identity).unwrap();
        assert!(files.load_keys().unwrap().is_none());
        files.save_keys(&key_file(&identity, true)).unwrap();
        assert!(files.load_node().is_err());
        assert!(files.load_keys().unwrap().is_some_and(|keys| keys.is_locked()));
        files.save_keys(&key_file(&identity, false)).unwrap();
        let opened = files.load_keys().unwrap().unwrap().open().unwrap();
        assert_eq!(
            NodeIdentity::from_pem(&opened.node_pem).unwrap().peer(),
            identity.peer()
        );
        // Save the identity in the way that a worker does, as after a demotion. No manager key file may remain.
        files.save_node(&identity).unwrap();
        assert!(files.load_keys().unwrap().is_none());
    }

    #[test]
    fn corrupt_file_error_includes_path() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path());
        let other = authority();
        let identity = node(&other, 1, Role::Worker);
        let key = node(&other, 1, Role::Worker).to_pem().clone();
        let swapped = [
            &identity.to_pem()[..identity.to_pem().len() / 2],
            &key[key.len() / 2..],
        ]
        .concat();
        files.save_node(&identity).unwrap();
        for text in [
            "",
            "-----BEGIN CERTIFICATE-----\nAAAA\n",
            &swapped,
            other.root().pem(),
        ] {
            for name in [NODE, KEYS] {
                fs::write(files.path.join(name), text).unwrap();
            }
            let errors = [files.load_node().unwrap_err(), files.load_keys().unwrap_err()];
            for (error, name) in errors.iter().zip([NODE, KEYS]) {
                assert!(
                    error.to_string().contains(&format!("identity/{name} is corrupt")),
                    "{error}"
                );
            }
        }
        fs::write(files.path.join(TRUST), other.root().pem().repeat(2)).unwrap();
        let error = files.load_trust().unwrap_err().to_string();
        assert!(error.contains("identity/ca.crt is corrupt"), "{error}");
    }

    #[test]
    fn flipped_bit_in_pem_file_is_detected_or_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path());
        let root = authority();
        let identity = node(&root, 1, Role::Worker);
        let trust = TrustBundle::single(root.root().clone());
        files.save_trust(&trust).unwrap();
        files.save_node(&identity).unwrap();
        each_flip(&files.path.join(TRUST), || match files.load_trust() {
            Ok(found) => found == trust,
            Err(_) => true,
        });
        let pem = identity.to_pem();
        each_flip(&files.path.join(NODE), || match files.load_node() {
            Ok(found) => found.to_pem() == pem,
            Err(_) => true,
        });
    }

    fn each_flip(path: &Path, is_refused_or_same: impl Fn() -> bool) {
        let good = fs::read(path).unwrap();
        let file = OpenOptions::new().write(true).open(path).unwrap();
        for bit in 0..good.len() * 8 {
            let at = u64::try_from(bit / 8).unwrap();
            file.write_all_at(&[good[bit / 8] ^ (1 << (bit % 8))], at)
                .unwrap();
            assert!(is_refused_or_same(), "bit {bit} of {}", path.display());
            file.write_all_at(&good[bit / 8..=bit / 8], at).unwrap();
        }
    }

    #[test]
    fn flipped_bit_in_key_file_is_detected_or_harmless() {
        let mut entropy = Counting::default();
        let identity = node(&authority(), 1, Role::Manager);
        let keys = ManagerKeys {
            data: DataKeys::create(&mut entropy),
            node_pem: identity.to_pem().clone(),
        };
        let unlock = UnlockKey::new(&mut entropy);
        for autolock in [false, true] {
            let good = KeyFile::encrypt(&keys, &unlock, autolock, &mut entropy)
                .unwrap()
                .to_bytes();
            for bit in 0..good.len() * 8 {
                let mut bytes = good.to_vec();
                bytes[bit / 8] ^= 1 << (bit % 8);
                let Ok(file) = KeyFile::from_bytes(&bytes) else {
                    continue;
                };
                let opened = if file.is_locked() {
                    file.unlock(&unlock)
                } else {
                    file.open()
                };
                let same = |found: ManagerKeys| {
                    found.node_pem == keys.node_pem && found.data.to_bytes() == keys.data.to_bytes()
                };
                assert!(opened.is_err() || opened.is_ok_and(same), "bit {bit}");
            }
        }
    }
}
