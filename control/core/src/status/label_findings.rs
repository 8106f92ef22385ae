//! Finds the stored labels that this release cannot use, so that `meshctl status` can report them.
//!
//! Commands reject such labels, but another release may have stored them.

use std::fmt::Display;

use mesh_model::label::{Declared, Parsed};
use mesh_model::spec::MountSource;

use crate::store::Store;

/// One message for each unusable label in the store.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LabelFindings {
    /// The labels that are unknown or have an invalid value.
    pub invalid: Vec<String>,
}

impl LabelFindings {
    pub fn of(store: &Store) -> Self {
        let mut found = Self::default();
        if let Some(cluster) = store.cluster() {
            found.add(cluster.id, &cluster.spec.labels);
        }
        store
            .nodes()
            .for_each(|node| found.add(&node.description.hostname, &node.spec.labels));
        store
            .networks()
            .for_each(|network| found.add(&network.spec.name, &network.spec.labels));
        for spec in store.services().map(|service| &service.spec) {
            found.add(&spec.name, &spec.labels);
            for mount in &spec.task.container.options.mounts {
                if let MountSource::Volume { labels, .. } = &mount.source {
                    found.add(
                        format_args!("at {} in service {}", mount.target, spec.name),
                        labels,
                    );
                }
            }
        }
        found
    }

    fn add<T: Declared>(&mut self, name: impl Display, labels: &Parsed<T>) {
        for problem in labels.problems() {
            let text = format!("{} {name}: {problem}", T::SCOPE.name());
            match T::declaration(&problem.key) {
                None => self.invalid.push(format!("{text}; remove the label")),
                Some(label) => self.invalid.push(format!(
                    "{text}; until you correct the label, it means {}",
                    label.if_invalid
                )),
            }
        }
    }
}
