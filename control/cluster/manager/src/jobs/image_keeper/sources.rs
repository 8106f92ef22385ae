//! Looks up which needed images the registries still supply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::store::Store;
use mesh_image::normalize;
use mesh_login::Login;
use mesh_model::image::source::{Facts, Origin, Source, StoredCopy};
use mesh_rpc::proto::LocatedImage;
use tokio::time::Instant;

use crate::jobs::host::{Credentials, Found, Registries, Shortfall};

/// Time after which an anonymous lookup that has failed is repeated.
const REFUSAL_LIFETIME: Duration = Duration::from_mins(30);

/// The results of earlier lookups of pinned images.
#[derive(Default)]
pub struct Lookups {
    /// The references that a registry serves without a login. They need no spare copy, and are not looked up again.
    public: BTreeSet<String>,
    /// The references that a registry has served with a login. They are not lost, but need a spare copy.
    private: BTreeSet<String>,
    /// The time of each failed anonymous lookup.
    refused: BTreeMap<String, Instant>,
}

impl Lookups {
    pub fn is_public(&self, reference: &str) -> bool {
        self.public.contains(reference)
    }

    /// Forgets the references that `keep` rejects.
    pub fn retain(&mut self, keep: impl Fn(&String) -> bool) {
        self.public.retain(&keep);
        self.private.retain(&keep);
        self.refused.retain(|reference, _| keep(reference));
    }

    /// Clears `is_from_registry` in the `located` images that a node can send, and that their registry does not serve
    /// without a login.
    ///
    /// Leaves tags as they are, because the spare copy of a tag would look loaded and would then outrank the registry.
    pub async fn confirm(&mut self, registries: &dyn Registries, located: &mut [LocatedImage]) {
        let is_doubtful = |image: &LocatedImage| image.is_from_registry && image.reference.contains('@');
        let doubtful = located.iter().filter(|image| is_doubtful(image));
        self.find_public(
            registries,
            doubtful
                .map(|image| (image.reference.clone(), pulled_copies(image)))
                .collect(),
        )
        .await;
        for image in located.iter_mut().filter(|image| is_doubtful(image)) {
            image.is_from_registry = self.is_public(&image.reference) || image.node_ids.is_empty();
        }
    }

    /// Records which of the `wanted` references their registry serves without a login.
    async fn find_public(&mut self, registries: &dyn Registries, mut wanted: Vec<(String, Facts)>) {
        self.refused.retain(|_, at| at.elapsed() < REFUSAL_LIFETIME);
        wanted.retain(|(reference, _)| !self.refused.contains_key(reference));
        let searches = wanted.into_iter().map(|(reference, facts)| async move {
            let found = registries.search(&reference, Credentials::Anonymous, facts).await;
            (reference, found.source)
        });
        for (reference, source) in join_all(searches).await {
            if matches!(source, Source::Registry(_)) {
                self.public.insert(reference);
            } else {
                self.refused.insert(reference, Instant::now());
            }
        }
    }

    /// Returns the problems for those pinned images of current specs that are `absent` from all nodes, and that their
    /// registry does not supply either.
    pub async fn find_lost(
        &mut self,
        registries: &dyn Registries,
        absent: &[String],
        store: &Store,
    ) -> Vec<Shortfall> {
        let mut logins = BTreeMap::new();
        for spec in store.services().map(|service| &service.spec) {
            if let Ok(reference) = normalize(&spec.task.container.image)
                && reference.contains('@')
                && absent.contains(&reference)
                && !self.private.contains(&reference)
            {
                logins
                    .entry(reference)
                    .or_insert_with(|| Login::from_stored(spec.registry_login.expose()));
            }
        }
        self.find_public(
            registries,
            logins.keys().map(|it| (it.clone(), Facts::default())).collect(),
        )
        .await;
        logins.retain(|reference, _| !self.is_public(reference));
        let searches = logins
            .iter()
            .map(|(it, login)| registries.search(it, Credentials::Login(login.clone()), Facts::default()));
        let results = join_all(searches).await;
        let mut lost = Vec::new();
        for (reference, Found { failure, .. }) in logins.into_keys().zip(results) {
            match failure {
                None => drop(self.private.insert(reference)),
                Some(failure) if failure.is_absent => lost.push(Shortfall {
                    is_critical: true,
                    message: format!(
                        "no node that is up has image {reference}, and no registry supplies it: {}",
                        failure.message
                    ),
                    next: "start the node that has the image, load the image again, or deploy a new build",
                }),
                Some(failure) => lost.push(Shortfall {
                    is_critical: false,
                    message: format!(
                        "no node that is up has image {reference}, and its registry cannot be asked: {}",
                        failure.message
                    ),
                    next: "repair the registry or the service's login, or start the node that has the image",
                }),
            }
        }
        lost
    }
}

/// Returns the facts about an image that the leader has found on nodes that can send it.
fn pulled_copies(image: &LocatedImage) -> Facts {
    let copy = |node| StoredCopy {
        created: String::new(),
        id: String::new(),
        node,
        size: image.size,
        origin: Origin::Pulled,
        is_provable: true,
    };
    let copies = image.node_ids.iter().filter_map(|id| id.parse().ok()).map(copy);
    Facts {
        on_managers: copies.collect(),
        ..Facts::default()
    }
}
