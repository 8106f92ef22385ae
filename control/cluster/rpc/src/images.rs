//! Conversions between the protocol's messages about images and the types of [`mesh_model::image::source`].

use mesh_model::id::NodeId;
use mesh_model::image::familiar;
use mesh_model::image::source::{Accepted, Origin, StoredCopy};

use crate::proto::{AcceptedCopies, StoredImage};

impl StoredImage {
    /// Returns the values of [`image_name`] under which the node has this image.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.tags.iter().chain(&self.registry_digests).chain([&self.id])
    }

    /// Describes this image of `node` as a copy of the image with the normalized name `reference`.
    pub fn as_copy(&self, node: NodeId, reference: &str) -> StoredCopy {
        let name = image_name(reference);
        let lists_name = |names: &[String]| names.iter().any(|it| it == name);
        let is_pulled = if reference.contains('@') {
            lists_name(&self.registry_digests)
        } else {
            !self.registry_digests.is_empty() && !lists_name(&self.own_tags)
        };
        let origin = match (is_pulled, self.registry_digests.contains(&self.id)) {
            (false, _) => Origin::Local,
            (true, false) => Origin::Pulled,
            (true, true) => Origin::Unknown,
        };
        StoredCopy {
            created: self.created.clone(),
            id: self.id.clone(),
            node,
            size: self.size,
            origin,
            is_provable: !lists_name(&self.unproven_digests),
        }
    }
}

/// Returns the part of the normalized `reference` by which a node finds the image: its digest, or else its tag.
pub fn image_name(reference: &str) -> &str {
    reference
        .split_once('@')
        .map_or_else(|| familiar(reference), |(_, digest)| digest)
}

impl From<Accepted> for AcceptedCopies {
    fn from(accepted: Accepted) -> Self {
        match accepted {
            Accepted::Local => Self::Local,
            Accepted::Provable => Self::Provable,
            Accepted::Any => Self::Any,
        }
    }
}

impl From<AcceptedCopies> for Accepted {
    fn from(accepted: AcceptedCopies) -> Self {
        match accepted {
            AcceptedCopies::Local => Self::Local,
            AcceptedCopies::Provable => Self::Provable,
            AcceptedCopies::Any => Self::Any,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_depends_on_the_name_that_is_wanted() {
        let image = |digests: &[&str]| StoredImage {
            id: "id".to_owned(),
            tags: vec!["app:1".to_owned(), "mine:1".to_owned()],
            own_tags: vec!["mine:1".to_owned()],
            registry_digests: digests.iter().map(|it| (*it).to_owned()).collect(),
            ..StoredImage::default()
        };
        for (digests, reference, expected) in [
            (&[][..], "app:1", Origin::Local),
            (&["index"], "app:1", Origin::Pulled),
            (&["index"], "app:1@index", Origin::Pulled),
            (&["index"], "app:1@id", Origin::Local),
            (&["index"], "docker.io/library/mine:1", Origin::Local),
            (&["id"], "app:1", Origin::Unknown),
            (&["id"], "app:1@id", Origin::Unknown),
        ] {
            let copy = image(digests).as_copy(NodeId::from_bits(1), reference);
            assert_eq!(copy.origin, expected, "{reference} {digests:?}");
        }
    }
}
