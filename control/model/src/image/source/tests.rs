use super::Origin::{Local, Pulled, Unknown};
use super::*;

const TAG: &str = "app:1";
const PINNED: &str = "app:1@digest";

/// Returns a copy on the node with this number. A higher number means a newer image.
fn copy(node: u128, id: &str, origin: Origin) -> StoredCopy {
    StoredCopy {
        created: format!("20{node}"),
        id: id.to_owned(),
        node: NodeId::from_bits(node),
        size: 7,
        origin,
        is_provable: true,
    }
}

fn copies(id: &str, nodes: &[u128]) -> Copies {
    Copies {
        id: id.to_owned(),
        size: 7,
        nodes: nodes.iter().copied().map(NodeId::from_bits).collect(),
    }
}

fn found() -> Lookup {
    Lookup::Found("pushed".to_owned())
}

fn registry() -> Source {
    Source::Registry("pushed".to_owned())
}

fn facts(managers: &[StoredCopy], workers: &[StoredCopy], lookups: &[(&str, Lookup)]) -> Facts {
    Facts {
        on_managers: managers.to_vec(),
        on_workers: Some(workers.to_vec()),
        lookups: lookups
            .iter()
            .map(|(name, lookup)| ((*name).to_owned(), lookup.clone()))
            .collect(),
    }
}

fn source(reference: &str, facts: &Facts) -> Source {
    decide(reference, Precedence::LocalImage, facts).unwrap()
}

#[test]
fn newest_local_image_wins_without_any_query() {
    let managers = vec![
        copy(1, "old", Local),
        copy(2, "new", Local),
        copy(3, "pulled", Pulled),
    ];
    let facts = Facts {
        on_managers: managers,
        ..Facts::default()
    };
    assert_eq!(source(TAG, &facts), Source::Local(copies("new", &[2])));
}

#[test]
fn registry_outranks_pulled_tag() {
    let pulled = copy(1, "old", Pulled);
    let passed_on = copy(2, "old", Local);
    assert_eq!(
        source(TAG, &facts(&[pulled, passed_on], &[], &[(TAG, found())])),
        registry()
    );
}

#[test]
fn pull_policy_always_asks_the_registry() {
    let local = [copy(1, "built", Local)];
    let decide = |lookups: &[_]| decide(TAG, Precedence::Registry, &facts(&local, &[], lookups));
    assert_eq!(decide(&[]), Err(Query::Registry(TAG.to_owned())));
    assert_eq!(decide(&[(TAG, found())]), Ok(registry()));
    assert_eq!(
        decide(&[(TAG, Lookup::Absent)]),
        Ok(Source::Fallback(copies("built", &[1])))
    );
}

#[test]
fn containerd_image_is_local_if_registry_lacks_its_digest() {
    let managers = [copy(1, "id", Unknown)];
    let source = |by_digest, by_tag| {
        source(
            TAG,
            &facts(&managers, &[], &[("app@id", by_digest), (TAG, by_tag)]),
        )
    };
    assert_eq!(source(Lookup::Absent, found()), Source::Local(copies("id", &[1])));
    assert_eq!(source(Lookup::Found("id".to_owned()), found()), registry());
    assert_eq!(
        source(Lookup::Failed, Lookup::Failed),
        Source::Fallback(copies("id", &[1]))
    );
}

#[test]
fn workers_are_not_queried_if_registry_has_the_image() {
    let facts = Facts {
        on_workers: None,
        ..facts(&[], &[], &[(TAG, found())])
    };
    assert_eq!(source(TAG, &facts), registry());
}

#[test]
fn worker_tag_is_used_only_if_workers_agree_and_registry_lacks_it() {
    let mine = copy(3, "mine", Local);
    let source = |other: &str, lookup| {
        source(
            TAG,
            &facts(&[], &[mine.clone(), copy(9, other, Local)], &[(TAG, lookup)]),
        )
    };
    assert_eq!(source("mine", Lookup::Absent), Source::Worker(mine.clone()));
    assert_eq!(source("mine", found()), registry());
    assert_eq!(
        source("mine", Lookup::Failed),
        Source::Disputed {
            copy: mine.clone(),
            rival: None
        }
    );
    let disputed = Source::Disputed {
        copy: mine.clone(),
        rival: Some("forged".to_owned()),
    };
    assert_eq!(source("forged", Lookup::Absent), disputed);
}

#[test]
fn image_pinned_by_id_is_local_on_any_node() {
    let workers = [copy(2, "digest", Unknown), copy(3, "digest", Local)];
    assert_eq!(
        source(PINNED, &facts(&[], &workers, &[])),
        Source::Local(copies("digest", &[2, 3]))
    );
}

#[test]
fn pulled_digest_counts_as_in_registry_only_if_confirmed() {
    let pulled = copy(2, "id", Pulled);
    let unprovable = StoredCopy {
        is_provable: false,
        ..copy(3, "id", Pulled)
    };
    let source = |workers: &[_], lookup| source(PINNED, &facts(&[], workers, &[(PINNED, lookup)]));
    let both = [pulled, unprovable];
    assert_eq!(source(&both, found()), registry());
    for lookup in [Lookup::Absent, Lookup::Failed] {
        assert_eq!(
            source(&both, lookup.clone()),
            Source::Fallback(copies("id", &[2]))
        );
        assert_eq!(source(&both[1..], lookup.clone()), Source::Unconfirmed);
        assert_eq!(source(&[], lookup), Source::Nowhere);
    }
}

#[test]
fn node_prefers_registry_to_pulled_copy_unless_it_reuses_layers() {
    let is_preferred = |reference, reuses_layers, origin| {
        Accepted::before_registry(reference, reuses_layers).includes(reference, &copy(1, "id", origin))
    };
    let origins = [Local, Pulled, Unknown];
    assert_eq!(
        origins.map(|origin| is_preferred(PINNED, true, origin)),
        [true, true, true]
    );
    assert_eq!(
        origins.map(|origin| is_preferred(PINNED, false, origin)),
        [true, false, false]
    );
    assert_eq!(
        origins.map(|origin| is_preferred(TAG, true, origin)),
        [true, false, true]
    );
    let unprovable = StoredCopy {
        is_provable: false,
        ..copy(1, "id", Pulled)
    };
    assert!(!Accepted::Provable.includes(PINNED, &unprovable));
    assert!(Accepted::Any.includes(PINNED, &unprovable));
}
