//! Manages the versions of a stack's secrets and configs. They are named `NAME`, `NAME.v2`, `NAME.v3` and so on, as with
//! `meshctl secret rotate`.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_model::content::{ContentSpec, split_version};
use mesh_model::id::Id;
use mesh_model::label::STACK;
use mesh_model::object::Revision;
use mesh_model::spec::ServiceSpec;

use super::{Deployment, deployer};
use crate::command::content::{create_content, next_version, remove_content, update_content};
use crate::command::refusal::Refusal;
use crate::store::{ContentKind, Store};

/// The version of a secret or config that has the requested data.
#[derive(Debug)]
pub struct ContentVersion {
    pub name: String,
    pub is_new: bool,
    pub changes_labels: bool,
}

impl Deployment<'_> {
    /// Finds the version of a secret or config that has the data of `spec`, or creates the next version.
    pub fn put_content<K: ContentKind>(&mut self, mut spec: ContentSpec) -> Result<ContentVersion, Refusal> {
        let store = self.store().clone();
        if self.options.is_deployer {
            // Even the comparison would let a deployer test guesses of another stack's secret.
            deployer::check_owner::<K>(self.before, &self.options.stack, spec.name.as_str())?;
        }
        let versions = K::table(&store).versions(spec.name.as_str());
        for found in versions.values().rev() {
            let name = found.spec.name.to_string();
            let labels = spec.labels.clone();
            match update_content(
                &store,
                found.id,
                found.meta.version,
                &name,
                Some(&spec.data),
                labels,
                self.now,
            ) {
                Err(Refusal::OnlyLabels) => {}
                Err(refusal) => return Err(refusal),
                Ok(transaction) => {
                    let changes_labels = found.spec.labels != spec.labels;
                    if changes_labels {
                        self.add(transaction)?;
                    }
                    self.declared.insert(K::key(found.id));
                    return Ok(ContentVersion {
                        name,
                        is_new: false,
                        changes_labels,
                    });
                }
            }
        }
        if let Some(newest) = versions.keys().next_back() {
            spec.name = next_version(spec.name.as_str(), *newest)?;
        }
        let name = spec.name.to_string();
        let (id, transaction) = create_content::<K>(&store, spec, self.now, self.entropy)?;
        self.declared.insert(K::key(id));
        self.add(transaction).map(|()| ContentVersion {
            name,
            is_new: true,
            changes_labels: false,
        })
    }

    /// Removes the versions that only the `forgotten` revisions have needed. A secret's newest version stays, because
    /// the cluster may have the only copy of its data.
    pub(super) fn remove_obsolete<K: ContentKind>(
        &mut self,
        forgotten: &[Arc<Revision>],
    ) -> Result<(), Refusal> {
        let store = self.store().clone();
        let table = K::table(&store);
        let specs = forgotten
            .iter()
            .flat_map(|it| &it.members)
            .map(|member| &member.spec);
        let mut obsolete: BTreeSet<_> = specs.flat_map(|spec| used_by::<K>(&store, spec)).collect();
        obsolete.retain(|id| !self.declared.contains(&K::key(*id)) && table.users(*id).next().is_none());
        for found in obsolete.into_iter().filter_map(|id| table.get(id)) {
            let (base, number) = split_version(found.spec.name.as_str());
            let is_replaceable = K::READABLE || table.versions(base).keys().any(|other| *other > number);
            if found.spec.labels.get(STACK) == Some(&self.options.stack)
                && is_replaceable
                && !store
                    .restorable_specs()
                    .any(|spec| used_by(&store, spec).any(|id| id == found.id))
                && let Ok(transaction) = remove_content(&store, found.id, self.now)
            {
                self.add(transaction)?;
                self.plan.removed.push((K::KIND, found.spec.name.to_string()));
            }
        }
        Ok(())
    }
}

fn used_by<K: ContentKind>(store: &Store, spec: &ServiceSpec) -> impl Iterator<Item = Id<K>> {
    K::references(&spec.task)
        .map(|(id, _)| id)
        .chain(K::table(store).of_routes(spec))
}
