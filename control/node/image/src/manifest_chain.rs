//! From the digest by which a registry names an image to the image's configuration: the documents on that way. Whoever has
//! them sees that the image is the one that was named, whoever gave it.

use serde::Deserialize;

use crate::config::{architecture, nullable};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::manifest::Descriptor;

/// An index that leads to an index, and no further.
const DOCUMENTS_MAX: usize = 3;

/// The manifest of an image for this machine, and what leads there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestChain {
    documents: Vec<String>,
    digest: Digest,
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// How far the documents lead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Followed {
    /// To the image.
    Whole(ManifestChain),
    /// To the document with this digest.
    Next(Digest),
}

/// An index or a manifest.
#[derive(Deserialize)]
struct Document {
    #[serde(default, deserialize_with = "nullable")]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<Descriptor>,
}

impl ManifestChain {
    /// Reads documents, each of which names the next; the first one has the digest that was wanted, if one was.
    pub fn read(documents: &[String], wanted: Option<Digest>) -> Result<Followed, ImageError> {
        let mut wanted = wanted;
        for (at, text) in documents.iter().enumerate() {
            let found = Digest::of(text.as_bytes());
            let next = wanted.replace(found).unwrap_or(found);
            if next != found {
                return Err(ImageError::Digest { expected: next, found });
            }
            let document: Document =
                serde_json::from_str(text).map_err(|error| manifest(error.to_string()))?;
            if let Some(config) = document.config {
                let documents = documents[..=at].to_vec();
                let digest = documents.first().map_or(found, |first| Digest::of(first.as_bytes()));
                return Ok(Followed::Whole(Self { documents, digest, config, layers: document.layers }));
            }
            if document.manifests.is_empty() {
                return Err(manifest("it is neither an image's nor an index, or of a form that is too old"));
            }
            let fitting = document.manifests.iter().find(|descriptor| descriptor.fits());
            let missing = || manifest(format!("there is none for linux/{}", architecture()));
            wanted = Some(fitting.ok_or_else(missing)?.digest);
        }
        match wanted.filter(|_| documents.len() < DOCUMENTS_MAX) {
            Some(next) => Ok(Followed::Next(next)),
            None => Err(manifest("its indexes are nested too deep")),
        }
    }

    /// By what the registry names the image.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The configuration, whose digest is the image's id.
    pub fn config(&self) -> &Descriptor {
        &self.config
    }

    /// Its layers as the registry keeps them, the lowest first.
    pub fn layers(&self) -> &[Descriptor] {
        &self.layers
    }

    /// The documents, in order.
    pub fn documents(&self) -> &[String] {
        &self.documents
    }

    /// Operating systems and processors that the registry has the image for, as far as its first document says.
    pub fn platforms(&self) -> Vec<(String, String)> {
        let first = self.documents.first().and_then(|first| serde_json::from_str::<Document>(first).ok());
        let manifests = first.map(|first| first.manifests).unwrap_or_default();
        manifests.into_iter().filter_map(|descriptor| descriptor.platform()).collect()
    }
}

fn manifest(reason: impl Into<String>) -> ImageError {
    ImageError::Manifest { reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn described(document: &str, arch: &str) -> Value {
        json!({"digest": Digest::of(document.as_bytes()), "size": 1, "platform": {"os": "linux", "architecture": arch}})
    }

    #[test]
    fn an_index_leads_to_this_machines_manifest_and_that_to_the_image() {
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
        let Followed::Whole(chain) = read(&[&index, &image], wanted).unwrap() else { panic!("it is whole") };
        assert_eq!((chain.digest(), chain.config().digest), (digest(&index), digest("{}")));
        assert_eq!((chain.layers()[0].digest, chain.platforms().len()), (digest("layer"), 2));
        assert!(matches!(read(&[&image], None), Ok(Followed::Whole(_))));

        for wrong in [read(&[&image], wanted), read(&[&index, &index], wanted)] {
            assert!(matches!(wrong, Err(ImageError::Digest { .. })), "{wrong:?}");
        }
        let leading = |to: &str, arch: &str| json!({"manifests": [described(to, arch)]}).to_string();
        let (alien, outer) = (leading("other", "s390x"), leading(&index, architecture()));
        let outmost = leading(&outer, architecture());
        for wrong in
            [read(&[&alien], None), read(&[&"[]".to_owned()], None), read(&[&outmost, &outer, &index], None)]
        {
            assert!(matches!(wrong, Err(ImageError::Manifest { .. })), "{wrong:?}");
        }
    }
}
