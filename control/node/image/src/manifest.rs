//! Which files of an archive are an image: `manifest.json` of `docker save`, or the `index.json` of an OCI layout.
//!
//! <https://github.com/opencontainers/image-spec/blob/main/image-layout.md>

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::archive::Archive;
use crate::config::{architecture, nullable};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::manifest_chain::{Followed, ManifestChain};

const DOCKER: &str = "manifest.json";
const OCI: &str = "index.json";
/// An index that leads to an index, and no further.
const NESTED_MAX: usize = 3;
/// Most images in one archive.
const IMAGES_MAX: usize = 256;
/// No reference is so long: a longer name is cut before each image gets it, and refused all the same.
const NO_REFERENCE: usize = 1024;

/// An image in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// Its configuration, whose digest was checked where the archive has one.
    pub config: Vec<u8>,
    /// Files of its layers, the lowest first.
    pub layers: Vec<String>,
    /// References that it is to get.
    pub references: Vec<String>,
}

/// The images of an archive; of one for several machines, this machine's.
pub fn read(archive: &Archive) -> Result<Vec<Manifest>, ImageError> {
    let images = if archive.has(DOCKER) {
        let items: Vec<DockerItem> = json(DOCKER, &archive.document(DOCKER)?)?;
        check_count(items.len())?;
        items.into_iter().map(|item| item.read(archive)).collect::<Result<_, _>>()?
    } else if archive.has(OCI) {
        let index: Index = json(OCI, &archive.document(OCI)?)?;
        from_index(archive, &index, &[], 0)?
    } else {
        return Err(ImageError::archive(
            "it has neither a manifest.json nor an index.json; the archive of a root file system is imported \
             (`image import`)",
        ));
    };
    if images.is_empty() { Err(ImageError::archive("there is no image in it")) } else { Ok(images) }
}

/// What leads from a registry's digest to an image; an archive of another node has it.
pub fn chain(archive: &Archive, digest: Digest) -> Result<ManifestChain, ImageError> {
    let mut documents = Vec::new();
    let mut next = digest;
    loop {
        let document = String::from_utf8(archive.document(&blob_path(next))?);
        documents.push(document.map_err(|error| ImageError::archive(error.to_string()))?);
        match ManifestChain::read(&documents, Some(digest))? {
            Followed::Whole(chain) => return Ok(chain),
            Followed::Next(further) => next = further,
        }
    }
}

/// Where archives have what this digest names.
pub fn blob_path(digest: Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn json<T: DeserializeOwned>(path: &str, bytes: &[u8]) -> Result<T, ImageError> {
    serde_json::from_slice(bytes).map_err(|error| ImageError::archive(format!("{path}: {error}")))
}

fn check_count(images: usize) -> Result<(), ImageError> {
    if images <= IMAGES_MAX {
        return Ok(());
    }
    Err(ImageError::archive(format!("it has more than {IMAGES_MAX} images")))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerItem {
    config: String,
    #[serde(default, deserialize_with = "nullable")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<String>,
}

impl DockerItem {
    fn read(self, archive: &Archive) -> Result<Manifest, ImageError> {
        let config = archive.document(&self.config)?;
        // The file is named after its digest, `HEX.json` or `blobs/sha256/HEX`.
        let name = self.config.rsplit('/').next().unwrap_or_default().trim_end_matches(".json");
        if let Some(expected) = Digest::from_hex(name) {
            check(&self.config, expected, &config)?;
        }
        Ok(Manifest { config, layers: self.layers, references: self.repo_tags })
    }
}

#[derive(Deserialize)]
struct Index {
    #[serde(default, deserialize_with = "nullable")]
    manifests: Vec<Descriptor>,
}

/// A document or layer, by its digest.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    media_type: String,
    /// Its digest.
    pub digest: Digest,
    /// Its length in bytes.
    #[serde(default)]
    pub size: u64,
    #[serde(default, deserialize_with = "nullable")]
    annotations: BTreeMap<String, String>,
    platform: Option<Platform>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Platform {
    architecture: String,
    os: String,
}

#[derive(Deserialize)]
struct OciManifest {
    config: Descriptor,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<Descriptor>,
}

impl Descriptor {
    fn path(&self) -> String {
        blob_path(self.digest)
    }

    fn read(&self, archive: &Archive) -> Result<Vec<u8>, ImageError> {
        let bytes = archive.document(&self.path())?;
        check(&self.path(), self.digest, &bytes)?;
        Ok(bytes)
    }

    fn is_index(&self) -> bool {
        self.media_type.ends_with("index.v1+json") || self.media_type.ends_with("manifest.list.v2+json")
    }

    /// Operating system and processor.
    pub(crate) fn platform(&self) -> Option<(String, String)> {
        self.platform.as_ref().map(|platform| (platform.os.clone(), platform.architecture.clone()))
    }

    /// Whether it runs here, as far as is said. Attestations of builders are for `unknown`.
    pub(crate) fn fits(&self) -> bool {
        self.platform.as_ref().is_none_or(|it| it.os == "linux" && it.architecture == architecture())
    }

    /// The names that containerd and the OCI give it; the latter's may be a mere tag, which names nothing.
    fn references(&self) -> Vec<String> {
        let named = self.annotations.get("io.containerd.image.name");
        let annotated = self.annotations.get("org.opencontainers.image.ref.name");
        let name = named.or(annotated.filter(|name| name.contains([':', '/'])));
        name.into_iter().map(|name| name.chars().take(NO_REFERENCE).collect()).collect()
    }
}

/// `references`: those of the index itself.
fn from_index(
    archive: &Archive,
    index: &Index,
    references: &[String],
    nested: usize,
) -> Result<Vec<Manifest>, ImageError> {
    check_count(index.manifests.len())?;
    let mut images = Vec::new();
    let any = !index.manifests.is_empty();
    for descriptor in index.manifests.iter().filter(|descriptor| descriptor.fits()) {
        let mut names = descriptor.references();
        names.extend_from_slice(references);
        let document = descriptor.read(archive)?;
        if descriptor.is_index() {
            if nested == NESTED_MAX {
                return Err(ImageError::archive("its indexes are nested too deep"));
            }
            images.extend(from_index(archive, &json(&descriptor.path(), &document)?, &names, nested + 1)?);
            check_count(images.len())?;
        } else {
            let manifest: OciManifest = json(&descriptor.path(), &document)?;
            let layers = manifest.layers.iter().map(Descriptor::path).collect();
            images.push(Manifest { config: manifest.config.read(archive)?, layers, references: names });
        }
    }
    if any && images.is_empty() {
        return Err(ImageError::archive(format!("it has no image for linux/{}", architecture())));
    }
    Ok(images)
}

fn check(path: &str, expected: Digest, bytes: &[u8]) -> Result<(), ImageError> {
    let found = Digest::of(bytes);
    if found == expected {
        return Ok(());
    }
    Err(ImageError::archive(format!("the digest of {path} is {found}")))
}
