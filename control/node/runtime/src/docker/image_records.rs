//! Records the digests by which the cluster knows an image and the Docker Engine does not.
//!
//! `docker load` keeps no registry digest, and Docker's classic image store discards the manifests that prove one. The
//! containerd image store also identifies an image by a manifest that it makes up, instead of by its configuration.
//!
//! Each record is a JSON file that is named after the digest. A lost record is harmless, because the agent then fetches
//! the image again.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mesh_image::Digest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::blocking::blocking;
use crate::error::RuntimeError;
use crate::files::{create_private_dir, remove_file};
use crate::state_file;

/// A lock for writing, because two tags of one image can arrive at once, and would share a temporary file.
static WRITING: Mutex<()> = Mutex::new(());

/// The link from one verified digest to an image in the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// The engine's ID for the image.
    pub engine_id: Digest,
    /// The digest of the image's configuration, which is its ID in all other stores.
    pub id: Digest,
    /// `NAME@DIGEST`, if the record's digest is a registry digest and not `id`.
    pub name: Option<String>,
    /// The JSON text of the indexes and the manifest that link the registry digest to `id`.
    pub manifests: Vec<String>,
}

/// The records of one node.
#[derive(Debug, Clone)]
pub struct ImageRecords {
    dir: PathBuf,
}

impl ImageRecords {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Returns the record of `digest`, if there is a readable one.
    pub async fn get(&self, digest: Digest) -> Result<Option<ImageRecord>, RuntimeError> {
        let path = self.dir.join(digest.hex());
        blocking(move || Ok(read(&path))).await
    }

    /// Returns all readable records, each with its digest.
    pub async fn all(&self) -> Result<Vec<(Digest, ImageRecord)>, RuntimeError> {
        let dir = self.dir.clone();
        let load =
            |file: fs::DirEntry| Some((Digest::from_hex(file.file_name().to_str()?)?, read(&file.path())?));
        blocking(move || match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            files => Ok(files
                .map_err(RuntimeError::io("list", &dir))?
                .flatten()
                .filter_map(load)
                .collect()),
        })
        .await
    }

    /// Stores `record` under its registry digest. Also stores it under its `id` if the engine has another ID.
    pub async fn add(&self, record: ImageRecord) -> Result<(), RuntimeError> {
        let dir = self.dir.clone();
        blocking(move || {
            let _writing = WRITING.lock();
            let write = |digest: Digest, record: &ImageRecord| {
                create_private_dir(&dir)?;
                state_file::write_durable(&dir.join(digest.hex()), record)
            };
            if record.engine_id != record.id {
                write(
                    record.id,
                    &ImageRecord {
                        name: None,
                        manifests: Vec::new(),
                        ..record
                    },
                )?;
            }
            let Some(outermost) = record.manifests.first() else {
                return Ok(());
            };
            write(Digest::of(outermost.as_bytes()), &record)
        })
        .await
    }

    /// Removes the record of `digest`, if there is one.
    pub async fn remove(&self, digest: Digest) -> Result<(), RuntimeError> {
        let path = self.dir.join(digest.hex());
        blocking(move || remove_file(&path)).await
    }
}

fn read(path: &Path) -> Option<ImageRecord> {
    state_file::read(path).ok().flatten()
}
