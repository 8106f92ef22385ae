//! Adds images from a registry to the image store, one compressed layer at a time.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};

use crate::archive::Section;
use crate::digest::{Digest, Hasher};
use crate::error::ImageError;
use crate::free_space::FreeSpace;
use crate::load::{Loaded, diff_ids};
use crate::manifest::Descriptor;
use crate::manifest_chain::ManifestChain;
use crate::store::{Store, normalize, with_digest};
use crate::writer::NewImage;

/// An image that has been downloaded from a registry.
#[derive(Debug)]
pub struct PulledImage {
    /// The image reference that was pulled, such as `nginx:1.27`. If it contains a digest, the stored image gets no
    /// tag.
    pub reference: String,
    /// The image's manifest and the OCI image indexes that refer to it.
    pub chain: ManifestChain,
    /// The image configuration, as raw JSON.
    pub config: Vec<u8>,
    /// Files returned by [`Store::spool_layer`], lowest layer first. `None` stands for a layer that did not have to be
    /// downloaded.
    pub layers: Vec<Option<File>>,
}

impl Store {
    /// Determines which layers of an image must be downloaded. Returns one element per layer, lowest layer first. A
    /// missing layer's element is its descriptor. The element is `None` if the store already has the layer, or if the
    /// same layer occurs earlier in the image.
    pub fn missing_layers(
        &self,
        chain: &ManifestChain,
        config: &[u8],
    ) -> Result<Vec<Option<Descriptor>>, ImageError> {
        let layers = layers(config, chain.layers().len())?;
        let mut seen = BTreeSet::new();
        let mut is_missing = |diff_id: &Digest| seen.insert(*diff_id) && !self.layer(*diff_id).is_complete();
        let found = layers.iter().zip(chain.layers());
        Ok(found
            .map(|(diff_id, layer)| is_missing(diff_id).then(|| layer.clone()))
            .collect())
    }

    /// Streams a layer into an anonymous temporary file. Fails if the layer is larger than `wanted.size` or does not
    /// match `wanted.digest`. Also fails on an I/O error or a full disk.
    pub fn spool_layer(&self, layer: impl Read, wanted: &Descriptor) -> Result<File, ImageError> {
        let (dir, space) = (self.drafts(), FreeSpace::at(&self.dir)?);
        let mut file = tempfile::tempfile_in(&dir).map_err(ImageError::io("write to", &dir))?;
        space
            .take(wanted.size)
            .map_err(ImageError::io("write to", &dir))?;
        let mut hasher = Hasher::new();
        // Read one extra byte to detect an oversized layer.
        let mut layer = layer.take(wanted.size.saturating_add(1));
        let (mut buffer, mut length) = (vec![0; 128 << 10], 0);
        loop {
            let read = match layer.read(&mut buffer) {
                Ok(0) => break,
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(source) => {
                    return Err(ImageError::Transfer {
                        doing: "read",
                        source,
                    });
                }
            };
            length += read as u64;
            hasher.update(&buffer[..read]);
            let written = space
                .take(read as u64)
                .and_then(|()| file.write_all(&buffer[..read]));
            written.map_err(ImageError::io("write to", &dir))?;
        }
        if length > wanted.size {
            let reason = format!(
                "a layer is larger than its declared size of {} bytes",
                wanted.size
            );
            return Err(ImageError::Manifest { reason });
        }
        let (expected, found) = (wanted.digest, hasher.finish());
        if found == expected {
            Ok(file)
        } else {
            Err(ImageError::Digest { expected, found })
        }
    }

    /// Stores the layers that a failed pull has downloaded, so that the next attempt skips them. They stay until the next
    /// removal of an image. Fails if a layer is invalid or cannot be stored.
    pub fn keep_layers(&self, image: PulledImage) -> Result<(), ImageError> {
        let diff_ids = layers(&image.config, image.layers.len())?;
        let space = FreeSpace::at(&self.dir)?;
        let mut writer = self.lock()?;
        for (diff_id, layer) in diff_ids.into_iter().zip(image.layers) {
            if let Some(file) = layer.filter(|_| !writer.has_layer(diff_id)) {
                writer.add_layer(Section::whole(&file), diff_id, &space)?;
            }
        }
        writer.commit(&[])
    }

    /// Adds a downloaded image to the store. Fails if a digest does not match, a layer is invalid or missing, or the
    /// image cannot be stored.
    pub fn add_pulled(&self, image: PulledImage) -> Result<Loaded, ImageError> {
        let PulledImage {
            reference,
            chain,
            config,
            layers,
        } = image;
        let (expected, id) = (chain.config().digest, Digest::of(&config));
        if id != expected {
            return Err(ImageError::Digest { expected, found: id });
        }
        let diff_ids = self::layers(&config, layers.len())?;
        let space = FreeSpace::at(&self.dir)?;
        let mut writer = self.lock()?;
        for (diff_id, layer) in diff_ids.into_iter().zip(layers) {
            match layer {
                _ if writer.has_layer(diff_id) => {}
                Some(file) => writer.add_layer(Section::whole(&file), diff_id, &space)?,
                None => {
                    let reason = "a layer was removed from this node during the pull; try again".to_owned();
                    return Err(ImageError::Manifest { reason });
                }
            }
        }
        let tag = if reference.contains('@') {
            None
        } else {
            Some(normalize(&reference)?)
        };
        let references: Vec<_> = tag
            .into_iter()
            .chain([with_digest(&reference, chain.digest())?])
            .collect();
        let new = NewImage {
            id,
            config,
            references: references.clone(),
            chain: Some(chain),
        };
        writer.commit(&[new])?;
        Ok(Loaded { id, references })
    }
}

fn layers(config: &[u8], found: usize) -> Result<Vec<Digest>, ImageError> {
    diff_ids(config, found).map_err(|error| ImageError::Manifest {
        reason: error.to_string(),
    })
}
