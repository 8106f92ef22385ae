//! Decides where an image comes from. `docs/reference/images.md` describes the rules for users.
//!
//! Deployments, backups and the managers' spare copies all call [`decide`]. It requests the facts that it lacks one at a
//! time, so that no caller contacts a registry or the workers without need. `mesh_runtime::images::source` gathers
//! those facts.

use std::collections::BTreeMap;

use super::repository;
use crate::id::NodeId;
use crate::spec::Role;

/// The way in which an image got onto a node under some name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The image was built, loaded, imported or tagged by a user.
    Local,
    /// The image has the digest of a manifest, which normally means that a registry has served it.
    Pulled,
    /// The image is in Docker's containerd image store, where every image has the digest of a manifest.
    Unknown,
}

/// A node's copy of the wanted image, as the node reports it. Values are ordered by age, so the maximum is the newest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredCopy {
    /// Creation time in RFC 3339 format.
    pub created: String,
    pub id: String,
    pub node: NodeId,
    /// Total size of the files in bytes.
    pub size: u64,
    pub origin: Origin,
    /// Whether the node can prove to a receiver that the copy has the wanted digest, without contacting the registry.
    pub is_provable: bool,
}

/// A registry's response to the lookup of a reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// The registry serves the reference, which has this digest.
    Found(String),
    /// The error suggests that the name has never been in a registry.
    Absent,
    /// The registry has denied access or has failed, so it may have the image.
    Failed,
}

/// Everything that is known about one reference.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    pub on_managers: Vec<StoredCopy>,
    /// The workers' copies, or `None` until they have been queried.
    pub on_workers: Option<Vec<StoredCopy>>,
    /// The results of the lookups so far, by reference.
    pub lookups: BTreeMap<String, Lookup>,
}

/// The source that wins if both a manager and the registry have a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    /// An image that was built, loaded or imported on a manager wins. A pulled image does not.
    LocalImage,
    /// The registry wins, as with `pull_policy: always`.
    Registry,
}

/// The copies of one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copies {
    /// The ID of the newest copy.
    pub id: String,
    /// Total size of the files in bytes.
    pub size: u64,
    /// The nodes that can send the image.
    pub nodes: Vec<NodeId>,
}

/// The place from which the cluster gets an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The image was built, loaded or imported, so only the cluster has it.
    Local(Copies),
    /// The registry has just confirmed that it serves this digest.
    Registry(String),
    /// The registry has not confirmed the image, and nodes have a copy. The copy of a tag may be out of date.
    Fallback(Copies),
    /// The registry has not confirmed the image. A node has pulled it, but cannot prove its digest to another node.
    Unconfirmed,
    /// Only workers have the tag, and they agree on the image. Nothing verifies a worker's tag.
    Worker(StoredCopy),
    /// Only workers have the tag, and it must not be used. Either the registry may have another image under this name,
    /// or a worker has the image with the ID `rival`.
    Disputed { copy: StoredCopy, rival: Option<String> },
    /// Neither a node nor the registry is known to have the image.
    Nowhere,
}

/// A fact that [`decide`] needs before it can name the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    /// The result of looking this reference up in its registry, for [`Facts::lookups`].
    Registry(String),
    /// [`Facts::on_workers`].
    Workers,
}

impl Facts {
    fn lookup(&self, reference: &str) -> Result<&Lookup, Query> {
        self.lookups
            .get(reference)
            .ok_or_else(|| Query::Registry(reference.to_owned()))
    }

    fn workers(&self) -> Result<&[StoredCopy], Query> {
        self.on_workers.as_deref().ok_or(Query::Workers)
    }
}

/// Returns the source of the image with the normalized name `reference`, or the next fact that is needed to decide.
pub fn decide(reference: &str, precedence: Precedence, facts: &Facts) -> Result<Source, Query> {
    if reference.contains('@') {
        of_digest(reference, facts)
    } else {
        of_tag(reference, precedence, facts)
    }
}

/// Decides for a pinned image. A receiver verifies the digest, so the workers' copies count like the managers'.
fn of_digest(reference: &str, facts: &Facts) -> Result<Source, Query> {
    let all: Vec<_> = facts.on_managers.iter().chain(facts.workers()?).collect();
    let provable = gather(all.iter().copied().filter(|copy| copy.is_provable));
    if all.iter().any(|copy| copy.origin == Origin::Local)
        && let Some(copies) = provable
    {
        return Ok(Source::Local(copies));
    }
    Ok(match (facts.lookup(reference)?, provable) {
        (Lookup::Found(digest), _) => Source::Registry(digest.clone()),
        (_, Some(copies)) => Source::Fallback(copies),
        (_, None) if all.is_empty() => Source::Nowhere,
        (_, None) => Source::Unconfirmed,
    })
}

fn of_tag(reference: &str, precedence: Precedence, facts: &Facts) -> Result<Source, Query> {
    if precedence == Precedence::LocalImage
        && let Some(copies) = newest(&local_tags(reference, facts)?)
    {
        return Ok(Source::Local(copies));
    }
    let lookup = facts.lookup(reference)?;
    if let Lookup::Found(digest) = lookup {
        return Ok(Source::Registry(digest.clone()));
    }
    if let Some(copies) = newest(&facts.on_managers.iter().collect::<Vec<_>>()) {
        return Ok(Source::Fallback(copies));
    }
    let workers = facts.workers()?;
    let Some(copy) = workers.first().cloned() else {
        return Ok(Source::Nowhere);
    };
    let rival = workers
        .iter()
        .find(|other| other.id != copy.id)
        .map(|other| other.id.clone());
    if rival.is_none() && *lookup == Lookup::Absent {
        return Ok(Source::Worker(copy));
    }
    Ok(Source::Disputed { copy, rival })
}

/// Returns the managers' copies of the tag `reference` that were built, loaded or imported.
fn local_tags<'a>(reference: &str, facts: &'a Facts) -> Result<Vec<&'a StoredCopy>, Query> {
    let mut local = Vec::new();
    for copy in &facts.on_managers {
        let is_local = match copy.origin {
            // A manager that has received the tag from another manager does not know that the sender had pulled it.
            Origin::Local => !facts
                .on_managers
                .iter()
                .any(|it| it.id == copy.id && it.origin == Origin::Pulled),
            Origin::Pulled => false,
            Origin::Unknown => {
                *facts.lookup(&format!("{}@{}", repository(reference), copy.id))? == Lookup::Absent
            }
        };
        local.extend(is_local.then_some(copy));
    }
    Ok(local)
}

/// Returns the copies of the newest image among `copies`.
fn newest(copies: &[&StoredCopy]) -> Option<Copies> {
    let id = &copies.iter().max()?.id;
    gather(copies.iter().copied().filter(|copy| copy.id == *id))
}

/// Combines copies of the same image. Returns `None` if there is no copy.
fn gather<'a>(copies: impl Iterator<Item = &'a StoredCopy> + Clone) -> Option<Copies> {
    Some(Copies {
        id: copies.clone().max()?.id.clone(),
        size: copies.clone().map(|copy| copy.size).max()?,
        nodes: copies.map(|copy| copy.node).collect(),
    })
}

/// The copies that a node accepts in one attempt to get an image from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accepted {
    /// Only the copies that outrank the registry.
    Local,
    /// The copies that can be sent without contacting the registry.
    Provable,
    /// All copies, because the registry has failed or the node wants a spare copy.
    Any,
}

impl Accepted {
    /// Returns the copies that a node prefers to the registry of `reference`.
    ///
    /// A copy of a pinned image saves a pull, but only a store that `reuses_layers` gets it as cheaply as a pull.
    pub fn before_registry(reference: &str, reuses_layers: bool) -> Self {
        if reference.contains('@') && reuses_layers {
            Self::Provable
        } else {
            Self::Local
        }
    }

    /// Returns whether `copy` of the image `reference` is acceptable.
    pub fn includes(self, reference: &str, copy: &StoredCopy) -> bool {
        match (self, copy.origin) {
            (Self::Any, _) | (Self::Local, Origin::Local) => true,
            (Self::Provable, _) => copy.is_provable,
            (Self::Local, Origin::Pulled) => false,
            // The registry can have an unrelated image under a tag, but not under a digest.
            (Self::Local, Origin::Unknown) => !reference.contains('@'),
        }
    }
}

/// Returns the roles of the nodes that may send the image `reference`, in the order of preference. A worker could send
/// any content for a tag.
pub fn sender_roles(reference: &str) -> &'static [Role] {
    if reference.contains('@') {
        &[Role::Manager, Role::Worker]
    } else {
        &[Role::Manager]
    }
}

#[cfg(test)]
mod tests;
