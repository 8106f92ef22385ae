//! Changes of the store.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::archive::Section;
use crate::digest::Digest;
use crate::error::ImageError;
use crate::free_space::FreeSpace;
use crate::layer::LayerDir;
use crate::manifest_chain::ManifestChain;
use crate::store::{References, Store, digest_of, file_names, new_reference, normalize};

/// Images in use, each with the name of something that uses it.
pub type InUse = BTreeMap<Digest, String>;

/// Who may change the store: nobody else does while it lives, in this process or another. What it removed, and what
/// it left half-made, is deleted from the disk when it is dropped.
#[derive(Debug)]
pub struct Writer {
    store: Store,
    /// Layers that no image has yet, in `drafts`.
    layers: BTreeMap<Digest, LayerDir>,
    drafts: u64,
    _lock: File,
}

/// An image whose layers are there, before anything names it.
pub struct NewImage {
    /// Digest of the configuration.
    pub id: Digest,
    /// The configuration, byte for byte.
    pub config: Vec<u8>,
    /// References that it is to get.
    pub references: Vec<String>,
    /// What led to it, when it was named by a registry's digest.
    pub chain: Option<ManifestChain>,
}

/// One thing that a removal did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    /// The reference is gone.
    Untagged(String),
    /// The image is gone.
    Deleted(Digest),
}

/// What a removal did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Removed {
    /// In the order in which it happened.
    pub removals: Vec<Removal>,
    /// Bytes that the disk has again.
    pub reclaimed: u64,
}

/// Ends with its value, or with the process.
#[derive(Debug)]
pub struct UseLock {
    _lock: File,
}

impl Store {
    /// Keeps every image that is resolved from now on, until the lock is dropped: whoever uses one says so before.
    pub fn begin_use(&self) -> Result<UseLock, ImageError> {
        let (path, lock) = self.lock_file("use.lock")?;
        lock.lock_shared().map_err(ImageError::io("lock", path))?;
        Ok(UseLock { _lock: lock })
    }

    /// Waits until nobody is about to use an image, and lets nobody begin until the lock is dropped: what is known of
    /// the images in use stays true.
    pub fn suspend_use(&self) -> Result<UseLock, ImageError> {
        let (path, lock) = self.lock_file("use.lock")?;
        lock.lock().map_err(ImageError::io("lock", path))?;
        Ok(UseLock { _lock: lock })
    }

    /// Removes what a process that was killed left. Not while another changes the store: that one does it then.
    pub fn clean(&self) -> Result<(), ImageError> {
        let (path, lock) = self.lock_file("write.lock")?;
        match lock.try_lock() {
            Ok(()) => self.writer(lock)?.collect().map(drop),
            Err(TryLockError::WouldBlock) => Ok(()),
            Err(TryLockError::Error(error)) => Err(ImageError::io("lock", path)(error)),
        }
    }

    fn lock_file(&self, name: &str) -> Result<(PathBuf, File), ImageError> {
        let path = self.dir.join(name);
        let opened = File::options().create(true).truncate(false).write(true).open(&path);
        let lock = opened.map_err(ImageError::io("open", &path))?;
        Ok((path, lock))
    }

    /// Waits until nobody else changes the store.
    pub fn lock(&self) -> Result<Writer, ImageError> {
        let (path, lock) = self.lock_file("write.lock")?;
        lock.lock().map_err(ImageError::io("lock", path))?;
        self.writer(lock)
    }

    fn writer(&self, lock: File) -> Result<Writer, ImageError> {
        let writer = Writer { store: self.clone(), layers: BTreeMap::new(), drafts: 0, _lock: lock };
        writer.clear_drafts()?;
        Ok(writer)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // What stays is deleted by the next one.
        let _tried = self.clear_drafts();
    }
}

impl Writer {
    fn clear_drafts(&self) -> Result<(), ImageError> {
        let drafts = self.store.drafts();
        for name in file_names(&drafts)? {
            let path = drafts.join(name);
            match if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                // A file that is about to lose its name, in which another process takes an archive in.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(ImageError::io("remove", path))?,
            }
        }
        Ok(())
    }

    fn draft(&mut self) -> PathBuf {
        self.drafts += 1;
        self.store.drafts().join(self.drafts.to_string())
    }

    /// Whether a layer is there, also one that was added just now.
    pub(crate) fn has_layer(&self, diff_id: Digest) -> bool {
        self.layers.contains_key(&diff_id) || self.store.layer(diff_id).0.exists()
    }

    /// Takes a layer in, whose content must have the digest `expected`.
    pub(crate) fn add_layer(
        &mut self,
        layer: Section<'_>,
        expected: Digest,
        space: &FreeSpace,
    ) -> Result<(), ImageError> {
        let draft = LayerDir(self.draft());
        let found = draft.create(layer, space)?;
        if expected != found {
            return Err(ImageError::Digest { expected, found });
        }
        self.layers.insert(found, draft);
        Ok(())
    }

    /// Makes images of what was added: from below, so that whatever is there is whole.
    pub(crate) fn commit(&mut self, images: &[NewImage]) -> Result<(), ImageError> {
        let dir = &self.store.dir;
        File::open(dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?)).map_err(ImageError::io("sync", dir))?;
        for (diff_id, draft) in std::mem::take(&mut self.layers) {
            let path = self.store.layer(diff_id).0;
            if !path.exists() {
                fs::rename(&draft.0, &path).map_err(ImageError::io("create", path))?;
            }
        }
        for image in images {
            self.write(&self.store.config_file(image.id), &image.config)?;
            if let Some(chain) = &image.chain {
                let path = self.store.manifests_file(chain.digest());
                let text = serde_json::to_vec(chain.documents()).map_err(ImageError::io("write", &path))?;
                self.write(&path, &text)?;
            }
        }
        let mut references = self.store.references()?;
        for image in images {
            references.extend(image.references.iter().map(|reference| (reference.clone(), image.id)));
        }
        self.write_references(&references)
    }

    /// Gives an image another reference, which is taken from the image that has it.
    pub fn tag(&mut self, name: &str, reference: &str) -> Result<(), ImageError> {
        let id = self.store.find(name)?;
        let mut references = self.store.references()?;
        references.insert(new_reference(reference)?, id);
        self.write_references(&references)
    }

    /// Removes a reference, and the image with its last one; by the id, the image with all of them. What is in use is
    /// not removed; `force` takes at least its references away.
    pub fn remove(&mut self, name: &str, force: bool, in_use: &InUse) -> Result<Removed, ImageError> {
        let id = self.store.find(name)?;
        let mut references = self.store.references()?;
        let reference = normalize(name).ok().filter(|reference| references.contains_key(reference));
        let of_image: Vec<_> =
            references.iter().filter(|(_, of)| **of == id).map(|(name, _)| name.clone()).collect();
        let tags = of_image.iter().filter(|name| digest_of(name).is_none()).count();
        let gone = match reference {
            // Registries' names for it go with its last tag.
            Some(reference) if of_image.len() == 1 || (tags == 1 && digest_of(&reference).is_none()) => {
                if !force {
                    check_unused(id, Some(&reference), in_use)?;
                }
                of_image.clone()
            }
            Some(reference) => vec![reference],
            None if tags > 1 && !force => {
                let reason = "image is referenced in multiple repositories".to_owned();
                return Err(conflict("delete", short(id), "must be forced", reason));
            }
            None => {
                check_unused(id, None, in_use)?;
                of_image.clone()
            }
        };
        references.retain(|reference, _| !gone.contains(reference));
        self.write_references(&references)?;
        let mut removed = Removed::default();
        removed.removals.extend(gone.iter().cloned().map(Removal::Untagged));
        if gone.len() == of_image.len() && !in_use.contains_key(&id) {
            self.delete(id, &mut removed)?;
            removed.reclaimed = self.collect()?;
        }
        Ok(removed)
    }

    /// Removes the images that are not in use and, unless it is `all`, have no reference; and whatever was left by a
    /// process that was killed.
    pub fn prune(&mut self, all: bool, in_use: &InUse) -> Result<Removed, ImageError> {
        let mut references = self.store.references()?;
        let mut removed = Removed::default();
        for id in self.store.ids()? {
            let named = references.iter().any(|(name, of)| *of == id && digest_of(name).is_none());
            if in_use.contains_key(&id) || (named && !all) {
                continue;
            }
            let gone = references.iter().filter(|(_, of)| **of == id).map(|(name, _)| name.clone());
            removed.removals.extend(gone.map(Removal::Untagged));
            references.retain(|_, of| *of != id);
            self.write_references(&references)?;
            self.delete(id, &mut removed)?;
        }
        removed.reclaimed = self.collect()?;
        Ok(removed)
    }

    fn delete(&self, id: Digest, removed: &mut Removed) -> Result<(), ImageError> {
        let path = self.store.config_file(id);
        fs::remove_file(&path).map_err(ImageError::io("remove", path))?;
        removed.removals.push(Removal::Deleted(id));
        Ok(())
    }

    /// Removes the layers that no image has, and what led to images that are gone; returns how many bytes the layers had.
    fn collect(&mut self) -> Result<u64, ImageError> {
        let references = self.store.references()?;
        let manifests = self.store.dir.join("manifests");
        for name in file_names(&manifests)? {
            let is_named = |reference: &String| digest_of(reference).is_some_and(|it| it.ends_with(&name));
            if !references.keys().any(is_named) {
                let path = manifests.join(name);
                fs::remove_file(&path).map_err(ImageError::io("remove", path))?;
            }
        }
        let mut used = BTreeSet::new();
        for id in self.store.ids()? {
            used.extend(self.store.document(id)?.rootfs.diff_ids.iter().map(Digest::hex));
        }
        let (layers, mut reclaimed) = (self.store.dir.join("layers"), 0);
        for name in file_names(&layers)? {
            if !used.contains(&name) {
                let layer = LayerDir(layers.join(name));
                reclaimed += layer.size().map_or(0, |size| size.files);
                fs::rename(&layer.0, self.draft()).map_err(ImageError::io("remove", layer.0))?;
            }
        }
        Ok(reclaimed)
    }

    fn write_references(&mut self, references: &References) -> Result<(), ImageError> {
        let path = self.store.references_file();
        let text = serde_json::to_vec_pretty(references).map_err(ImageError::io("write", &path))?;
        self.write(&path, &text)
    }

    /// Writes a file whole or not at all, also when the power goes.
    fn write(&mut self, path: &Path, content: &[u8]) -> Result<(), ImageError> {
        let draft = self.draft();
        let write = || -> io::Result<()> {
            let mut file = File::create_new(&draft)?;
            file.write_all(content)?;
            file.sync_all()?;
            fs::rename(&draft, path)?;
            path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
        };
        write().map_err(ImageError::io("write", path))
    }
}

fn check_unused(id: Digest, reference: Option<&str>, in_use: &InUse) -> Result<(), ImageError> {
    let Some(user) = in_use.get(&id) else { return Ok(()) };
    if let Some(reference) = reference {
        let reason = format!("container {user} is using its referenced image {}", short(id));
        return Err(conflict("remove repository reference", format!("{reference:?}"), "must force", reason));
    }
    let reason = format!("image is being used by running container {user}");
    Err(conflict("delete", short(id), "cannot be forced", reason))
}

fn conflict(doing: &'static str, name: String, remedy: &'static str, reason: String) -> ImageError {
    ImageError::Conflict { doing, name, remedy, reason }
}

fn short(id: Digest) -> String {
    id.hex()[..12].to_owned()
}
