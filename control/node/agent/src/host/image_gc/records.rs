//! Records the images that the cluster has fetched to this node.
//!
//! Each record is a file that is named after the image ID. The first line is the reference that was fetched. The second
//! line is the tag that the fetch created, if any. A third line `spare` marks a manager's spare copy. The file's
//! modification time is the last time that a service needed the image. An image without a readable record is never
//! garbage collected, so losing a record is safe.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mesh_identity::files::write_private;
use mesh_runtime::images::{Digest, Summary, normalize};

/// The end of the record of a spare copy.
const SPARE: &str = "\nspare";

/// The on-disk records of the images that the cluster has fetched to this node.
#[derive(Debug, Clone)]
pub struct FetchedImages {
    dir: PathBuf,
}

/// The record of one fetched image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRecord {
    /// The image reference, such as `app:1`, that the task specified when the image was fetched.
    pub reference: String,
    /// Time since a service last needed the image.
    pub idle: Duration,
    /// Whether a manager fetched the image as a spare copy, and not for a task.
    pub is_spare: bool,
}

impl FetchedImages {
    /// Creates a handle for the records stored under `cluster_dir`. That directory is deleted when the node leaves the
    /// cluster.
    pub fn new(cluster_dir: &Path) -> Self {
        Self {
            dir: cluster_dir.join("fetched-images"),
        }
    }

    /// Runs the blocking operation `work`, passing it the path of the record file for image `id`.
    async fn with_file<T: Send + 'static>(
        &self,
        id: Digest,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let path = self.dir.join(id.hex());
        tokio::task::spawn_blocking(move || work(&path)).await?
    }

    /// Records that `image` has been fetched as `reference`.
    pub(crate) async fn add(&self, image: &Summary, reference: &str, is_spare: bool) -> io::Result<()> {
        let tag = normalize(reference.split('@').next().unwrap_or(reference)).ok();
        let tag = tag
            .filter(|tag| image.references.contains(tag))
            .unwrap_or_default();
        let (dir, text) = (
            self.dir.clone(),
            format!("{reference}\n{tag}{}", if is_spare { SPARE } else { "" }),
        );
        let write = move |path: &Path| match fs::create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => write_private(path, text.as_bytes()),
        };
        self.with_file(image.id, write).await
    }

    /// Returns the record that was written when `image` was fetched. Returns `None` if the image must not be garbage
    /// collected. That is the case if the record is missing or unreadable, or if the image has a tag that the fetch did
    /// not create.
    pub async fn get(&self, image: &Summary) -> Option<FetchRecord> {
        let read = |path: &Path| Ok((fs::read_to_string(path)?, fs::metadata(path)?.modified()?));
        let (text, last_needed) = self.with_file(image.id, read).await.ok()?;
        let (reference, rest) = text.split_once('\n')?;
        let (own_tag, is_spare) = rest.strip_suffix(SPARE).map_or((rest, false), |tag| (tag, true));
        let idle = last_needed.elapsed().unwrap_or_default();
        let record = FetchRecord {
            reference: reference.to_owned(),
            idle,
            is_spare,
        };
        image
            .references
            .iter()
            .all(|tag| tag == own_tag)
            .then_some(record)
    }

    /// Returns the IDs of all images that the agent has recorded as fetched.
    pub async fn ids(&self) -> io::Result<Vec<Digest>> {
        let dir = self.dir.clone();
        let list = move || match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => Ok(entries?
                .flatten()
                .filter_map(|file| Digest::from_hex(file.file_name().to_str()?))
                .collect()),
        };
        tokio::task::spawn_blocking(list).await?
    }

    /// Records that a service needs image `id` now, which resets the idle time used for garbage collection.
    pub(super) async fn mark_needed(&self, id: Digest) -> io::Result<()> {
        self.with_file(id, |path| File::open(path)?.set_modified(SystemTime::now()))
            .await
    }

    pub(super) async fn remove(&self, id: Digest) -> io::Result<()> {
        self.with_file(id, |path| fs::remove_file(path)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(tags: &[&str]) -> Summary {
        let references = tags.iter().map(|tag| (*tag).to_owned()).collect();
        let (digests, created, size, layers, labels) = Default::default();
        Summary {
            id: Digest::of(b""),
            references,
            digests,
            unproven: Vec::new(),
            created,
            size,
            layers,
            labels,
        }
    }

    #[tokio::test]
    async fn image_tagged_by_user_is_not_collectable() {
        let dir = tempfile::tempdir().unwrap();
        let fetched = FetchedImages::new(dir.path());
        let is_collectable = async |tags| fetched.get(&image(tags)).await.is_some();
        assert!(!is_collectable(&[]).await);

        fetched
            .add(&image(&[]), &format!("app:1@{}", Digest::of(b"")), false)
            .await
            .unwrap();
        assert!(is_collectable(&[]).await && !is_collectable(&["app:1"]).await);

        fetched
            .add(&image(&["app:1"]), "docker.io/library/app:1", true)
            .await
            .unwrap();
        assert!(is_collectable(&["app:1"]).await && !is_collectable(&["app:1", "mine:1"]).await);
    }

    #[tokio::test]
    async fn marking_an_image_as_needed_resets_its_idle_time() {
        let dir = tempfile::tempdir().unwrap();
        let (fetched, image) = (FetchedImages::new(dir.path()), image(&[]));
        fetched.add(&image, "app:1", false).await.unwrap();
        File::open(fetched.dir.join(image.id.hex()))
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
        let is_old = async || fetched.get(&image).await.unwrap().idle > Duration::from_hours(24);
        assert!(is_old().await);
        fetched.mark_needed(image.id).await.unwrap();
        assert!(!is_old().await);
    }
}
