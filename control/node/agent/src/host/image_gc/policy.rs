//! A pure function that decides whether to garbage collect an image. It applies to images that this node downloaded in
//! order to run tasks.

use std::time::Duration;

use mesh_model::id::NodeId;

/// The settings of image garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcPolicy {
    /// Time after which an image that no service needs is removed. `None` disables removal by age.
    pub max_age: Option<Duration>,
    /// Disk usage in percent at which unneeded images are removed regardless of age. `None` disables removal by disk
    /// usage.
    pub disk_threshold: Option<u8>,
    /// Interval between rounds of garbage collection.
    pub interval: Duration,
}

/// A copy of an image on another node. The garbage collector removes the local image only if another node or the
/// registry keeps a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OtherCopy {
    pub node: NodeId,
    /// Whether the garbage collector of the node that holds this copy may remove it.
    pub is_collectable: bool,
}

/// The inputs from which [`decide`] determines whether to remove an image. Fields that need a network request are
/// `None` until `decide` tells the caller to look them up.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// Time since a service last needed the image.
    pub idle: Duration,
    /// Usage of the file system that holds the images, in percent.
    pub disk_percent: u8,
    /// Whether `stack deploy --build` has built the image. Only a revision of its stack can need it.
    pub is_build: bool,
    pub copies: Option<Vec<OtherCopy>>,
    pub in_registry: Option<bool>,
    /// Whether a service needs the image now, including for a rollback.
    pub is_needed: Option<bool>,
}

/// The result of [`decide`]: keep the image, remove it, or look up more information first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Keep,
    /// Keep the image although it is due for removal, because this may be the last copy.
    KeepLastCopy,
    /// The caller must find the image's copies on other nodes and fill in [`Facts::copies`].
    FindCopies,
    /// The caller must check whether the registry has the image and fill in [`Facts::in_registry`].
    QueryRegistry,
    /// The caller must ask the leader whether a service needs the image and fill in [`Facts::is_needed`].
    QueryLeader,
    Remove,
}

/// Decides whether `node` keeps or removes an image that the cluster fetched. If `facts` is incomplete, the result
/// specifies which fact the caller must look up first.
///
/// Nodes remove images concurrently, so two nodes must not rely on each other's copy as a backup. A node therefore does
/// not count a copy on a node with a higher ID if that node may remove it. This ensures that one copy always remains.
/// A build is exempt: once the leader has released it with its last revision, every node removes it.
pub fn decide(policy: &GcPolicy, node: NodeId, facts: &Facts) -> Decision {
    let is_old = policy.max_age.is_some_and(|max_age| facts.idle >= max_age);
    let is_disk_full = policy
        .disk_threshold
        .is_some_and(|threshold| facts.disk_percent >= threshold);
    if facts.is_build && (policy.max_age.is_some() || policy.disk_threshold.is_some()) {
        return match facts.is_needed {
            None => Decision::QueryLeader,
            Some(true) => Decision::Keep,
            Some(false) => Decision::Remove,
        };
    }
    if !is_old && !is_disk_full {
        return Decision::Keep;
    }
    let Some(copies) = &facts.copies else {
        return Decision::FindCopies;
    };
    let has_lasting_copy = copies.iter().any(|copy| !copy.is_collectable || copy.node < node);
    // Query the leader last, to minimize the time in which a service could start to need the image before it is
    // removed.
    match (has_lasting_copy, facts.in_registry, facts.is_needed) {
        (false, None, _) => Decision::QueryRegistry,
        (false, Some(false), _) => Decision::KeepLastCopy,
        (_, _, None) => Decision::QueryLeader,
        (_, _, Some(true)) => Decision::Keep,
        (_, _, Some(false)) => Decision::Remove,
    }
}

/// Returns the used share of a resource in percent, rounded up as `df` does. Returns 0 if both amounts are 0.
pub fn used_percent(used: u64, available: u64) -> u8 {
    let (used, available) = (u128::from(used), u128::from(available));
    u8::try_from((used * 100).div_ceil((used + available).max(1))).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);
    const POLICY: GcPolicy = GcPolicy {
        max_age: Some(DAY),
        disk_threshold: Some(85),
        interval: DAY,
    };
    const NODE: NodeId = NodeId::from_bits(2);

    fn removable() -> Facts {
        let (copies, in_registry) = (Some(Vec::new()), Some(true));
        Facts {
            idle: DAY,
            disk_percent: 0,
            is_build: false,
            copies,
            in_registry,
            is_needed: Some(false),
        }
    }

    #[test]
    fn image_is_removed_if_idle_too_long_or_disk_usage_is_high() {
        let disabled = GcPolicy {
            max_age: None,
            disk_threshold: None,
            ..POLICY
        };
        for (idle, disk_percent, expected) in [
            (DAY / 2, 84, Decision::Keep),
            (DAY, 84, Decision::Remove),
            (Duration::ZERO, 85, Decision::Remove),
        ] {
            let facts = Facts {
                idle,
                disk_percent,
                ..removable()
            };
            assert_eq!(decide(&POLICY, NODE, &facts), expected, "{facts:?}");
            assert_eq!(decide(&disabled, NODE, &facts), Decision::Keep, "{facts:?}");
        }
    }

    #[test]
    fn full_disk_does_not_cause_removal_of_needed_or_irreplaceable_images() {
        let full = Facts {
            disk_percent: 100,
            ..removable()
        };
        assert_eq!(
            decide(
                &POLICY,
                NODE,
                &Facts {
                    is_needed: Some(true),
                    ..full.clone()
                }
            ),
            Decision::Keep
        );
        assert_eq!(
            decide(
                &POLICY,
                NODE,
                &Facts {
                    in_registry: Some(false),
                    ..full
                }
            ),
            Decision::KeepLastCopy
        );
    }

    #[test]
    fn last_copy_of_build_goes_with_its_last_revision() {
        let build = |is_needed| Facts {
            is_build: true,
            is_needed,
            ..Facts::default()
        };
        let decisions = [None, Some(true), Some(false)].map(|it| decide(&POLICY, NODE, &build(it)));
        assert_eq!(
            decisions,
            [Decision::QueryLeader, Decision::Keep, Decision::Remove]
        );
    }

    #[test]
    fn gc_queries_peers_registry_and_leader_before_removal() {
        let next = |facts| decide(&POLICY, NODE, &facts);
        assert_eq!(
            next(Facts {
                copies: None,
                ..removable()
            }),
            Decision::FindCopies
        );
        assert_eq!(
            next(Facts {
                in_registry: None,
                ..removable()
            }),
            Decision::QueryRegistry
        );
        assert_eq!(
            next(Facts {
                is_needed: None,
                ..removable()
            }),
            Decision::QueryLeader
        );
    }

    /// Simulates four nodes that decide at the same time whether to remove their copy of an image. Each copy is either
    /// removable or exempt from garbage collection, and the test tries every combination.
    #[test]
    fn one_copy_of_image_remains_when_all_nodes_clean_up_concurrently() {
        for collectable in 0..16_u32 {
            let all = [0, 1, 2, 3].map(|number| OtherCopy {
                node: NodeId::from_bits(number + 1),
                is_collectable: collectable & (1 << number) != 0,
            });
            let remains = |own: &&OtherCopy| {
                let copies = Some(all.into_iter().filter(|copy| copy != *own).collect());
                let facts = Facts {
                    copies,
                    in_registry: Some(false),
                    ..removable()
                };
                !own.is_collectable || decide(&POLICY, own.node, &facts) != Decision::Remove
            };
            let originals = all.iter().filter(|copy| !copy.is_collectable).count();
            assert_eq!(all.iter().filter(remains).count(), originals.max(1), "{all:?}");
        }
    }

    #[test]
    fn percentage_of_used_disk_space_is_rounded_up() {
        let percent =
            [(0, 0), (1, 999), (85, 15), (u64::MAX, 0)].map(|(used, free)| used_percent(used, free));
        assert_eq!(percent, [0, 1, 85, 100]);
    }
}
