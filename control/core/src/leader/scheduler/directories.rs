//! Places a task where a [survey](crate::features::data::survey) has found its directories.

use mesh_model::object::Task;

use super::filter::Explanation;
use super::{Scheduler, awaits_predecessor};
use crate::features::data::survey::{Site, describe_site};
use crate::leader::draft::Draft;

impl Scheduler {
    /// Returns whether `site` allows the node of `task`, or one that could run the task if it has no node yet.
    pub(super) fn can_start_at(&self, draft: &Draft<'_>, task: &Task, site: &Site) -> bool {
        match (site, task.node) {
            (Site::Anywhere | Site::Preferably(_), _) => true,
            (_, Some(node)) => site.allows(node),
            (_, None) => self
                .rank_nodes(task, draft.now())
                .into_iter()
                .any(|node| site.allows(node)),
        }
    }

    /// Assigns `task` to the best node of `site`, or sets it aside. Returns `false` if the site leaves the task to the
    /// usual rules.
    pub(super) fn place_at_site(&mut self, draft: &mut Draft<'_>, task: &Task, site: &Site) -> bool {
        let ranked = self.rank_nodes(task, draft.now());
        let mut nodes = self
            .inherited_node(draft, task)
            .into_iter()
            .chain(ranked.iter().copied());
        let found = match site {
            Site::Preferably(_) if awaits_predecessor(draft.store(), task) => None,
            Site::Preferably(_) => nodes.find(|node| site.prefers(*node)),
            _ => nodes.find(|node| site.allows(*node)),
        };
        match (found, site) {
            (Some(node), _) => {
                self.assign(
                    draft,
                    task,
                    node,
                    "scheduler assigned task to the node of its directories",
                );
            }
            (None, Site::Anywhere | Site::Preferably(_)) => return false,
            (None, Site::Only { .. }) if ranked.is_empty() => {
                let why = Explanation::of(&self.loads, task).to_string();
                self.block(draft, task, &why);
            }
            (None, _) => {
                let why = describe_site(draft.store(), task, site);
                self.block(draft, task, &why);
            }
        }
        true
    }
}
