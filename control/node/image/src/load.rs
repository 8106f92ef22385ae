//! Adds images from archives, for `docker load`, `docker import` and transfers between nodes.

use std::collections::BTreeSet;
use std::io::Read;

use jiff::Timestamp;

use crate::archive::{Archive, Watched};
use crate::changes;
use crate::config::{Document, History, ImageConfig, RootFs, architecture};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::free_space::FreeSpace;
use crate::manifest::{self, Manifest};
use crate::store::{Store, new_reference, normalize, with_digest};
use crate::writer::{NewImage, Writer};

/// Maximum number of layers in an image.
const LAYERS_MAX: usize = 127;

/// An image that has been added to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    pub id: Digest,
    /// References that were assigned to the image.
    pub references: Vec<String>,
}

impl Store {
    /// Loads the images in a `docker save` archive or OCI layout, which may be compressed with gzip or zstd.
    ///
    /// Fails if the archive is invalid or cannot be stored. If any image is invalid, none is added.
    pub fn load(&self, archive: impl Read) -> Result<Vec<Loaded>, ImageError> {
        let space = FreeSpace::at(&self.dir)?;
        let archive = Archive::read(self, &space, archive)?;
        let images = manifest::read(&archive)?;
        let mut writer = self.lock()?;
        let loaded: Vec<_> = images
            .iter()
            .map(|image| add_layers(&mut writer, &archive, image, &|_| true))
            .collect::<Result<_, _>>()?;
        writer.commit(&loaded)?;
        Ok(loaded
            .into_iter()
            .map(|image| Loaded {
                id: image.id,
                references: image.references,
            })
            .collect())
    }

    /// Loads an image from an archive that another node sent. `wanted` is the reference of the requested image. The
    /// references in the archive are ignored.
    ///
    /// If `wanted` is `NAME@DIGEST`, the image is verified and stored under that reference, without a tag. The digest
    /// must be either the image ID or a registry digest. For a registry digest, the archive must contain the manifests
    /// that link the digest to the image.
    ///
    /// Fails if the archive is invalid, does not contain exactly one image, or does not match the digest.
    pub fn receive(&self, archive: impl Read, wanted: &str) -> Result<Loaded, ImageError> {
        self.receive_reusing(archive, wanted, &|_| true)
    }

    /// Works like [`Self::receive`], but the archive must contain even a stored layer unless `may_reuse` accepts it.
    pub fn receive_reusing(
        &self,
        archive: impl Read,
        wanted: &str,
        may_reuse: &dyn Fn(Digest) -> bool,
    ) -> Result<Loaded, ImageError> {
        let expected = wanted
            .split_once('@')
            .and_then(|(_, id)| id.parse::<Digest>().ok());
        let space = FreeSpace::at(&self.dir)?;
        let archive = Archive::read(self, &space, archive)?;
        let images = manifest::read(&archive)?;
        let [image] = images.as_slice() else {
            return Err(ImageError::archive(format!(
                "expected one image, found {}",
                images.len()
            )));
        };
        let found = Digest::of(&image.config);
        let chain = match expected.filter(|expected| *expected != found) {
            Some(expected) => {
                let chain = manifest::chain(&archive, expected).ok();
                let proven = chain.filter(|chain| chain.config().digest == found);
                Some(proven.ok_or(ImageError::Digest { expected, found })?)
            }
            None => None,
        };
        let references = match &chain {
            Some(chain) => vec![with_digest(wanted, chain.digest())?],
            None if expected.is_some() => vec![with_digest(wanted, found)?],
            None => vec![normalize(wanted)?],
        };
        let mut writer = self.lock()?;
        let new = NewImage {
            references,
            chain,
            ..add_layers(&mut writer, &archive, image, may_reuse)?
        };
        writer.commit(std::slice::from_ref(&new))?;
        Ok(Loaded {
            id: new.id,
            references: new.references,
        })
    }

    /// Creates a single-layer image from a tar archive of a root file system.
    ///
    /// `changes` are Dockerfile instructions, such as `CMD ["/bin/app"]`. `message` is stored in the image's history.
    /// Fails if an argument is invalid or the image cannot be stored.
    pub fn import(
        &self,
        root: impl Read,
        reference: Option<&str>,
        changes: &[String],
        message: &str,
    ) -> Result<Loaded, ImageError> {
        let references = reference.map(new_reference).transpose()?.into_iter().collect();
        let mut config = ImageConfig::default();
        changes
            .iter()
            .try_for_each(|change| changes::apply(&mut config, change))?;
        let space = FreeSpace::at(&self.dir)?;
        let mut root = Watched::new(root);
        let draft = self.draft(&mut root, &space);
        let draft = root.explain(draft)?;
        let found = draft.digest;
        // This is what a pipe delivers if its first command fails. An archive without files still has an end marker.
        if found == Digest::of(b"") {
            return Err(ImageError::archive("the input is empty".to_owned()));
        }
        if !draft.has_end_marker {
            return Err(ImageError::archive(
                "it is truncated, because it lacks tar's end marker",
            ));
        }
        let mut writer = self.lock()?;
        writer.add_layer(draft);
        let created = Timestamp::now().to_string();
        let document = Document {
            architecture: architecture().to_owned(),
            os: "linux".to_owned(),
            created: created.clone(),
            config,
            rootfs: RootFs {
                kind: "layers".to_owned(),
                diff_ids: vec![found],
            },
            history: vec![History {
                created,
                comment: message.to_owned(),
            }],
        };
        let config = serde_json::to_vec(&document).map_err(ImageError::io("write", &self.dir))?;
        let new = NewImage {
            id: Digest::of(&config),
            config,
            references,
            chain: None,
        };
        writer.commit(std::slice::from_ref(&new))?;
        Ok(Loaded {
            id: new.id,
            references: new.references,
        })
    }
}

fn add_layers(
    writer: &mut Writer,
    archive: &Archive,
    image: &Manifest,
    may_reuse: &dyn Fn(Digest) -> bool,
) -> Result<NewImage, ImageError> {
    let layers = diff_ids(&image.config, image.layers.len())
        .map_err(|error| ImageError::archive(error.to_string()))?;
    let mut seen = BTreeSet::new();
    for (file, expected) in image.layers.iter().zip(&layers) {
        if seen.insert(expected) && !(writer.has_layer(*expected) && may_reuse(*expected)) {
            let draft = archive.take_layer(file)?;
            draft.verify(*expected)?;
            writer.add_layer(draft);
        }
    }
    // Skip image references of the form `NAME@DIGEST`. Such a reference claims that the image matches a registry
    // manifest, and this function does not verify that claim.
    let named = image.references.iter().filter(|name| !name.contains('@'));
    let references = named.map(|name| normalize(name)).collect::<Result<_, _>>()?;
    Ok(NewImage {
        id: Digest::of(&image.config),
        config: image.config.clone(),
        references,
        chain: None,
    })
}

/// The reason why an image's configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("invalid image configuration: {0}")]
    Json(#[from] serde_json::Error),
    #[error(
        "the image has {found} layers and its configuration lists {declared}; both numbers must be equal \
         and at most {LAYERS_MAX}"
    )]
    LayerCount { found: usize, declared: usize },
}

/// Returns the layer digests in an image configuration, lowest layer first. `found` is the number of layers in the
/// manifest. Fails if the configuration is invalid, or if its layer count differs from `found` or exceeds `LAYERS_MAX`.
pub fn diff_ids(config: &[u8], found: usize) -> Result<Vec<Digest>, ConfigError> {
    let document: Document = serde_json::from_slice(config)?;
    let layers = document.rootfs.diff_ids;
    if layers.len() == found && found <= LAYERS_MAX {
        return Ok(layers);
    }
    Err(ConfigError::LayerCount {
        found,
        declared: layers.len(),
    })
}
