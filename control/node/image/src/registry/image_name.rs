//! Splits image references into the parts that registry requests need.

use mesh_login::{HUB, registry_of};
use mesh_model::image::{ImageError, normalize};

use crate::Digest;

/// A parsed image reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    /// Host and optional port of the registry. Docker Hub is `docker.io`.
    pub registry: String,
    /// Repository path, such as `library/nginx`.
    pub repository: String,
    pub tag: Option<String>,
    /// Digest that pins the reference to one image.
    pub digest: Option<Digest>,
}

impl ImageName {
    /// Parses a reference. Without a tag or digest, the tag defaults to `latest`. Fails if the reference is invalid.
    pub fn parse(reference: &str) -> Result<Self, ImageError> {
        let reference = normalize(reference)?;
        let (name, digest) = reference.split_once('@').unwrap_or((&reference, ""));
        let registry = registry_of(name);
        let path = name.strip_prefix("index.docker.io/").unwrap_or(name);
        let path = path
            .strip_prefix(registry)
            .and_then(|rest| rest.strip_prefix('/'))
            .unwrap_or(path);
        let (path, tag) = path
            .split_once(':')
            .map_or((path, None), |(path, tag)| (path, Some(tag)));
        let official = registry == HUB && !path.contains('/');
        Ok(Self {
            registry: registry.to_owned(),
            repository: if official {
                format!("library/{path}")
            } else {
                path.to_owned()
            },
            tag: tag.map(str::to_owned),
            digest: digest.parse().ok(),
        })
    }

    /// Returns the host and optional port that serve the registry API.
    pub fn host(&self) -> &str {
        if self.registry == HUB {
            "registry-1.docker.io"
        } else {
            &self.registry
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_parsed_like_docker() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let pinned = format!("reg.example:5000/a/b:1@{digest}");
        for (reference, registry, repository, tag) in [
            ("nginx", HUB, "library/nginx", Some("latest")),
            ("index.docker.io/nginx:1", HUB, "library/nginx", Some("1")),
            ("docker.io/team/app:1", HUB, "team/app", Some("1")),
            ("localhost/app", "localhost", "app", Some("latest")),
            (pinned.as_str(), "reg.example:5000", "a/b", Some("1")),
        ] {
            let name = ImageName::parse(reference).unwrap();
            let found = (
                name.registry.as_str(),
                name.repository.as_str(),
                name.tag.as_deref(),
            );
            assert_eq!(found, (registry, repository, tag), "{reference}");
        }
        assert_eq!(ImageName::parse(&pinned).unwrap().digest, digest.parse().ok());
        assert!(ImageName::parse("A b").is_err());
    }
}
