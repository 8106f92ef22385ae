//! Describes an image of the Docker Engine as the native image store would, whichever store the engine uses.

use bollard::models::{ImageInspect, ImageSummary, OciDescriptor};
use mesh_image::Digest;
use serde_json::json;

use super::image_records::ImageRecord;
use super::images::image_id;
use crate::error::RuntimeError;
use crate::images::{Details, Summary};

/// The annotation that the containerd image store keeps from an archive. A pulled image never has it.
const LOADED_AS: &str = "io.containerd.image.name";

/// Converts an entry of the engine's list of images. `records` may include those of other images.
pub fn summary(image: ImageSummary, records: &[(Digest, ImageRecord)]) -> Result<Summary, RuntimeError> {
    let created = jiff::Timestamp::from_second(image.created).unwrap_or_default();
    let reported = Summary {
        id: image_id(Some(&image.id))?,
        references: image.repo_tags,
        digests: image.repo_digests,
        unproven: Vec::new(),
        created: created.to_string(),
        size: bytes(Some(image.size)),
        layers: Vec::new(),
        labels: image.labels.into_iter().collect(),
    };
    Ok(with_cluster_names(reported, image.descriptor.as_ref(), records))
}

/// Converts the engine's description of an image. `records` may include those of other images.
pub fn details(image: ImageInspect, records: &[(Digest, ImageRecord)]) -> Result<Details, RuntimeError> {
    let layers = image.root_fs.and_then(|root| root.layers).unwrap_or_default();
    let config = image.config.unwrap_or_default();
    let created = image.created.unwrap_or_default();
    let document = json!({
        "architecture": image.architecture,
        "author": image.author,
        "config": config,
        "created": created,
        "history": [{"comment": image.comment}],
        "os": image.os,
        "rootfs": {"type": "layers", "diff_ids": layers},
    });
    let reported = Summary {
        id: image_id(image.id.as_ref())?,
        references: image.repo_tags.unwrap_or_default(),
        digests: image.repo_digests.unwrap_or_default(),
        unproven: Vec::new(),
        created,
        size: bytes(image.size),
        layers: Vec::new(),
        labels: config.labels.unwrap_or_default().into_iter().collect(),
    };
    Ok(Details {
        document,
        summary: with_cluster_names(reported, image.descriptor.as_ref(), records),
    })
}

/// Returns the real tags among the engine's `RepoTags`, which also has placeholders and references with a digest.
pub fn tags(mut references: Vec<String>) -> Vec<String> {
    references.retain(|reference| !reference.contains("<none>") && !reference.contains('@'));
    references
}

/// Converts a size from the engine, which reports an unknown size as a negative one.
pub fn bytes(size: Option<i64>) -> u64 {
    size.and_then(|size| u64::try_from(size).ok()).unwrap_or(0)
}

/// Corrects the ID and the digests that the engine has reported for `image`.
fn with_cluster_names(
    mut image: Summary,
    descriptor: Option<&OciDescriptor>,
    records: &[(Digest, ImageRecord)],
) -> Summary {
    let engine_id = image.id.to_string();
    let own: Vec<_> = records
        .iter()
        .filter(|(_, record)| record.engine_id == image.id)
        .collect();
    image.references = tags(image.references);
    image.digests.retain(|name| !name.contains("<none>"));
    // The containerd image store reports the digest of its own manifest for a loaded image too.
    let has_annotation = descriptor
        .and_then(|it| it.annotations.as_ref())
        .is_some_and(|it| it.contains_key(LOADED_AS));
    let is_pulled = own.iter().any(|(digest, _)| *digest == image.id);
    if !is_pulled && (has_annotation || !own.is_empty()) {
        image.digests.retain(|name| !name.ends_with(&engine_id));
    }
    let is_proven = |name: &String| {
        name.ends_with(&engine_id) || own.iter().any(|(digest, _)| name.ends_with(&digest.to_string()))
    };
    image.unproven = image
        .digests
        .iter()
        .filter(|name| !is_proven(name))
        .cloned()
        .collect();
    for (_, record) in own {
        image.id = record.id;
        image
            .digests
            .extend(record.name.clone().filter(|name| !image.digests.contains(name)));
    }
    image
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(text: &str) -> Digest {
        Digest::of(text.as_bytes())
    }

    fn named(text: &str) -> Vec<String> {
        vec![format!("app@{}", digest(text))]
    }

    fn record(key: &str, engine_id: &str) -> (Digest, ImageRecord) {
        let name = (key != "config").then(|| named(key).concat());
        (
            digest(key),
            ImageRecord {
                engine_id: digest(engine_id),
                id: digest("config"),
                name,
                manifests: Vec::new(),
            },
        )
    }

    fn image(id: &str, registry_digest: &str) -> ImageSummary {
        let repo_tags = [vec!["app:1".to_owned()], named(registry_digest)].concat();
        ImageSummary {
            id: digest(id).to_string(),
            repo_tags,
            repo_digests: named(registry_digest),
            ..Default::default()
        }
    }

    #[test]
    fn classic_store_cannot_prove_a_digest_without_a_record() {
        let pulled = image("config", "index");
        assert_eq!(summary(pulled.clone(), &[]).unwrap().unproven, named("index"));
        let proven = summary(pulled, &[record("index", "config")]).unwrap();
        assert_eq!((proven.digests, proven.unproven), (named("index"), vec![]));
    }

    #[test]
    fn containerd_store_shows_received_image_like_other_stores() {
        let received = image("made up", "made up");
        let built = summary(received.clone(), &[record("config", "made up")]).unwrap();
        assert_eq!((built.id, built.digests), (digest("config"), vec![]));
        assert_eq!(built.references, ["app:1"]);
        let copied = summary(
            received,
            &[record("config", "made up"), record("index", "made up")],
        )
        .unwrap();
        assert_eq!((copied.id, copied.digests), (digest("config"), named("index")));
    }

    #[test]
    fn containerd_store_reports_no_registry_digest_for_loaded_image() {
        let pulled = image("index", "index");
        assert_eq!(summary(pulled.clone(), &[]).unwrap().digests, named("index"));
        let annotations = Some([(LOADED_AS.to_owned(), String::new())].into());
        let loaded = ImageSummary {
            descriptor: Some(OciDescriptor {
                annotations,
                ..Default::default()
            }),
            ..pulled
        };
        assert!(summary(loaded, &[]).unwrap().digests.is_empty());
    }
}
