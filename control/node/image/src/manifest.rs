//! Finds the images in an archive through the `manifest.json` of `docker save` or the `index.json` of an OCI layout.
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
/// Maximum nesting depth of image indexes.
const NESTED_MAX: usize = 3;
/// Maximum number of images in one archive.
const IMAGES_MAX: usize = 256;
/// Maximum number of characters kept from an annotation that holds an image name. The limit bounds memory use, because
/// an annotation on an OCI index is copied to each image in that index. Every valid image reference is shorter than the
/// limit, so a truncated name fails validation later.
const ANNOTATION_CHARS_MAX: usize = 1024;

/// An image in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The image configuration. Its digest has been verified if the archive specifies one.
    pub config: Vec<u8>,
    /// Paths of the layers in the archive, lowest layer first.
    pub layers: Vec<String>,
    /// Image references, such as `app:1`, to assign to the image.
    pub references: Vec<String>,
}

/// Returns the images in an archive. From a multi-platform index, only the images for this platform are returned. Fails
/// if the archive is invalid or has no such image.
pub fn read(archive: &Archive) -> Result<Vec<Manifest>, ImageError> {
    let images = if archive.has(DOCKER) {
        let items: Vec<DockerItem> = json(DOCKER, &archive.document(DOCKER)?)?;
        check_count(items.len())?;
        items
            .into_iter()
            .map(|item| item.read(archive))
            .collect::<Result<_, _>>()?
    } else if archive.has(OCI) {
        let index: Index = json(OCI, &archive.document(OCI)?)?;
        from_index(archive, &index, &[], 0)?
    } else {
        return Err(ImageError::archive(
            "found neither a manifest.json nor an index.json; use `image import` for an archive of a root \
             file system",
        ));
    };
    if images.is_empty() {
        Err(ImageError::archive("the archive contains no image"))
    } else {
        Ok(images)
    }
}

/// Reads an image's manifest, and any OCI indexes that lead to it, from an archive that another node sent. `digest` is
/// the image's registry digest, which identifies the first document to read. Fails if an index or the manifest is
/// missing or invalid.
pub fn chain(archive: &Archive, digest: Digest) -> Result<ManifestChain, ImageError> {
    let mut documents = Vec::new();
    let mut next = digest;
    loop {
        let document = String::from_utf8(archive.document(&blob_path(next))?);
        documents.push(document.map_err(|error| ImageError::archive(error.to_string()))?);
        match ManifestChain::read(&documents, Some(digest))? {
            Followed::Complete(chain) => return Ok(chain),
            Followed::Next(further) => next = further,
        }
    }
}

/// Returns the path of a blob within an archive.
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
    Err(ImageError::archive(format!("more than {IMAGES_MAX} images")))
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
        // If the image configuration file is named after its digest, as in `HEX.json` or `blobs/sha256/HEX`, check that
        // its content has that digest.
        let name = self
            .config
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .trim_end_matches(".json");
        if let Some(expected) = Digest::from_hex(name) {
            check(&self.config, expected, &config)?;
        }
        Ok(Manifest {
            config,
            layers: self.layers,
            references: self.repo_tags,
        })
    }
}

#[derive(Deserialize)]
struct Index {
    #[serde(default, deserialize_with = "nullable")]
    manifests: Vec<Descriptor>,
}

impl Index {
    /// Returns the entries for this machine's platform. Of the variants of one image, only the preferred one remains.
    fn runnable(&self) -> impl Iterator<Item = &Descriptor> {
        let fitting = self
            .manifests
            .iter()
            .filter(|descriptor| descriptor.matches_platform());
        fitting.clone().filter(move |own| {
            let is_better = |other: &Descriptor| {
                other.preference() < own.preference() && other.references() == own.references()
            };
            own.platform.is_none() || !fitting.clone().any(is_better)
        })
    }
}

/// An OCI content descriptor, which identifies a manifest, configuration or layer.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    media_type: String,
    pub digest: Digest,
    /// Size of the content, in bytes.
    #[serde(default)]
    pub size: u64,
    #[serde(default, deserialize_with = "nullable")]
    annotations: BTreeMap<String, String>,
    platform: Option<Box<Platform>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Platform {
    architecture: String,
    os: String,
    #[serde(default, deserialize_with = "nullable")]
    variant: String,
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

    /// Returns the operating system and CPU architecture, if the descriptor specifies them.
    pub(crate) fn platform(&self) -> Option<(String, String)> {
        self.platform
            .as_ref()
            .map(|platform| (platform.os.clone(), platform.architecture.clone()))
    }

    /// Returns whether the platform is unspecified or matches this machine. Build attestations have the platform
    /// `unknown` and do not match.
    pub(crate) fn matches_platform(&self) -> bool {
        self.platform
            .as_ref()
            .is_none_or(|it| it.os == "linux" && it.architecture == architecture())
    }

    /// Returns a key that orders the manifests of one image by preference. The baseline variant comes first, because it
    /// runs on every CPU of its architecture. Higher variants follow in ascending order, and then a manifest without a
    /// platform.
    pub(crate) fn preference(&self) -> (bool, &str) {
        let Some(Platform {
            architecture,
            variant,
            ..
        }) = self.platform.as_deref()
        else {
            return (true, "");
        };
        match (architecture.as_str(), variant.as_str()) {
            ("amd64", "v1") | ("arm64", "v8" | "v8.0" | "8") => (false, ""),
            (_, variant) => (false, variant),
        }
    }

    /// Returns the image reference from the containerd or OCI annotation. An OCI annotation that is only a tag is
    /// ignored.
    fn references(&self) -> Vec<String> {
        let named = self.annotations.get("io.containerd.image.name");
        let annotated = self.annotations.get("org.opencontainers.image.ref.name");
        let name = named.or(annotated.filter(|name| name.contains([':', '/'])));
        name.into_iter()
            .map(|name| name.chars().take(ANNOTATION_CHARS_MAX).collect())
            .collect()
    }
}

/// Collects the images of an OCI index, including those in nested indexes. `references` holds the image names that are
/// inherited from the enclosing indexes.
fn from_index(
    archive: &Archive,
    index: &Index,
    references: &[String],
    nested: usize,
) -> Result<Vec<Manifest>, ImageError> {
    check_count(index.manifests.len())?;
    let mut images = Vec::new();
    let any = !index.manifests.is_empty();
    for descriptor in index.runnable() {
        let mut names = descriptor.references();
        names.extend_from_slice(references);
        let document = descriptor.read(archive)?;
        if descriptor.is_index() {
            if nested == NESTED_MAX {
                return Err(ImageError::archive("image indexes are nested too deeply"));
            }
            images.extend(from_index(
                archive,
                &json(&descriptor.path(), &document)?,
                &names,
                nested + 1,
            )?);
            check_count(images.len())?;
        } else {
            let manifest: OciManifest = json(&descriptor.path(), &document)?;
            let layers = manifest.layers.iter().map(Descriptor::path).collect();
            images.push(Manifest {
                config: manifest.config.read(archive)?,
                layers,
                references: names,
            });
        }
    }
    if any && images.is_empty() {
        return Err(ImageError::archive(format!(
            "no image for linux/{}",
            architecture()
        )));
    }
    Ok(images)
}

fn check(path: &str, expected: Digest, bytes: &[u8]) -> Result<(), ImageError> {
    let found = Digest::of(bytes);
    if found == expected {
        return Ok(());
    }
    Err(ImageError::archive(format!(
        "digest mismatch for {path}: expected {expected}, found {found}"
    )))
}
