//! The chain of indexes and manifests that links a registry digest to an image configuration. The chain proves that an
//! image matches the digest, even if the image did not come from the registry.

use serde::Deserialize;

use crate::config::{architecture, nullable};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::manifest::Descriptor;

/// Maximum number of JSON documents that may link a registry digest to an image: two nested image indexes and one
/// manifest.
const DOCUMENTS_MAX: usize = 3;

/// The manifest of an image for this platform, and the indexes that refer to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestChain {
    documents: Vec<String>,
    digest: Digest,
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// The result of `ManifestChain::read`, which follows the links from an image index to a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Followed {
    /// The chain of documents ends with an image manifest, so no more documents need to be fetched.
    Complete(ManifestChain),
    /// The image manifest has not been reached yet. The caller must next fetch the index or manifest that has this
    /// digest.
    Next(Digest),
}

/// An OCI image index or image manifest.
#[derive(Deserialize)]
struct Document {
    #[serde(default, deserialize_with = "nullable")]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<Descriptor>,
}

impl ManifestChain {
    /// Verifies a chain of JSON indexes and manifests, in which each document must refer to the next by digest. If
    /// `wanted` is set, it must be the digest of the first document.
    ///
    /// Fails if a digest does not match, a document is invalid, no manifest matches this platform, or the chain is too
    /// long.
    pub fn read(documents: &[String], wanted: Option<Digest>) -> Result<Followed, ImageError> {
        let mut wanted = wanted;
        for (at, text) in documents.iter().enumerate() {
            let found = Digest::of(text.as_bytes());
            let next = wanted.replace(found).unwrap_or(found);
            if next != found {
                return Err(ImageError::Digest {
                    expected: next,
                    found,
                });
            }
            let document: Document =
                serde_json::from_str(text).map_err(|error| manifest(error.to_string()))?;
            if let Some(config) = document.config {
                let documents = documents[..=at].to_vec();
                let digest = documents
                    .first()
                    .map_or(found, |first| Digest::of(first.as_bytes()));
                return Ok(Followed::Complete(Self {
                    documents,
                    digest,
                    config,
                    layers: document.layers,
                }));
            }
            if document.manifests.is_empty() {
                return Err(manifest(
                    "the document is neither an image manifest nor an index, or uses an obsolete schema",
                ));
            }
            let fitting = document
                .manifests
                .iter()
                .filter(|descriptor| descriptor.matches_platform());
            let fitting = fitting.min_by_key(|descriptor| descriptor.preference());
            let missing = || manifest(format!("no manifest for linux/{}", architecture()));
            wanted = Some(fitting.ok_or_else(missing)?.digest);
        }
        match wanted.filter(|_| documents.len() < DOCUMENTS_MAX) {
            Some(next) => Ok(Followed::Next(next)),
            None => Err(manifest("image indexes are nested too deeply")),
        }
    }

    /// Returns the registry digest of the image. This is the digest of the outermost image index, or of the manifest if
    /// there is no index.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the descriptor of the configuration, whose digest is the image ID.
    pub fn config(&self) -> &Descriptor {
        &self.config
    }

    /// Returns the descriptors of the layers as the registry stores them, lowest layer first.
    pub fn layers(&self) -> &[Descriptor] {
        &self.layers
    }

    /// Returns the JSON text of the image indexes and the manifest, starting with the outermost index.
    pub fn documents(&self) -> &[String] {
        &self.documents
    }
}

/// Returns the operating system and architecture of each manifest in the image index `document`. The result is empty if
/// the document is not an index.
pub fn platforms(document: &str) -> Vec<(String, String)> {
    let manifests = serde_json::from_str::<Document>(document).map_or_default(|it| it.manifests);
    manifests
        .into_iter()
        .filter_map(|descriptor| descriptor.platform())
        .collect()
}

fn manifest(reason: impl Into<String>) -> ImageError {
    ImageError::Manifest {
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn described(document: &str, arch: &str) -> Value {
        json!({"digest": Digest::of(document.as_bytes()), "size": 1, "platform": {"os": "linux", "architecture": arch}})
    }

    #[test]
    fn baseline_variant_is_preferred() {
        let baseline = if architecture() == "arm64" { "v8" } else { "v1" };
        for (variants, expected) in [
            (&["v9", ""][..], ""),
            (&["v9", baseline, "v9.1"], baseline),
            (&["v9.1", "v9"], "v9"),
        ] {
            let entry = |variant: &&str| {
                let mut entry = described(variant, architecture());
                entry["platform"]["variant"] = json!(variant);
                entry
            };
            let index = json!({"manifests": variants.iter().map(entry).collect::<Vec<_>>()}).to_string();
            let followed = ManifestChain::read(&[index], None).unwrap();
            assert_eq!(
                followed,
                Followed::Next(Digest::of(expected.as_bytes())),
                "{variants:?}"
            );
        }
    }

    #[test]
    fn image_index_resolves_to_manifest_for_local_platform() {
        let digest = |document: &str| Digest::of(document.as_bytes());
        let image = json!({"config": described("{}", "x"), "layers": [described("layer", "x")]}).to_string();
        let manifests = [described("other", "s390x"), described(&image, architecture())];
        let index = json!({"manifests": manifests}).to_string();
        let wanted = Some(digest(&index));
        let read = |documents: &[&String], wanted| {
            let documents: Vec<_> = documents.iter().copied().cloned().collect();
            ManifestChain::read(&documents, wanted)
        };
        assert_eq!(read(&[&index], wanted).unwrap(), Followed::Next(digest(&image)));
        let Followed::Complete(chain) = read(&[&index, &image], wanted).unwrap() else {
            panic!("expected a complete chain")
        };
        assert_eq!(
            (chain.digest(), chain.config().digest),
            (digest(&index), digest("{}"))
        );
        assert_eq!(
            (chain.layers()[0].digest, platforms(&index).len()),
            (digest("layer"), 2)
        );
        assert!(matches!(read(&[&image], None), Ok(Followed::Complete(_))));

        for wrong in [read(&[&image], wanted), read(&[&index, &index], wanted)] {
            assert!(matches!(wrong, Err(ImageError::Digest { .. })), "{wrong:?}");
        }
        let leading = |to: &str, arch: &str| json!({"manifests": [described(to, arch)]}).to_string();
        let (alien, outer) = (leading("other", "s390x"), leading(&index, architecture()));
        let outmost = leading(&outer, architecture());
        for wrong in [
            read(&[&alien], None),
            read(&[&"[]".to_owned()], None),
            read(&[&outmost, &outer, &index], None),
        ] {
            assert!(matches!(wrong, Err(ImageError::Manifest { .. })), "{wrong:?}");
        }
    }
}
