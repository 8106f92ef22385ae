//! Tests the choice of spare copies on a disk of 1,000 bytes.

use std::time::Duration;

use mesh_core::store::{Object, Transaction, Write};
use mesh_core::testing::{Seeded, VirtualCluster, service_spec};
use mesh_model::id::Entropy;
use mesh_model::label::STACK;
use mesh_model::object::{Member, Revision};

use super::*;

fn image(name: &str, size: u64) -> Summary {
    let (digests, created, layers, labels) = Default::default();
    let id = Digest::of(name.as_bytes());
    let references = vec![format!("{name}:latest")];
    Summary {
        id,
        references,
        digests,
        unproven: Vec::new(),
        created,
        size,
        layers,
        labels,
    }
}

/// Returns a candidate that is current if its name starts with `new`.
fn candidate(name: &str, presence: Presence) -> Candidate {
    Candidate {
        reference: name.to_owned(),
        is_current: name.starts_with("new"),
        presence,
        is_deferred: false,
    }
}

fn missing(name: &str, size: u64) -> Candidate {
    candidate(name, Presence::Missing(size))
}

fn spare(name: &str, size: u64) -> Candidate {
    candidate(name, Presence::Spare(image(name, size)))
}

/// Performs all steps, and returns them as `+NAME` or `-NAME`. `used` includes the images that are present.
fn settle(mut all: Vec<Candidate>, mut used: u64) -> String {
    let mut steps = Vec::new();
    while let Some(step) = next_step(&all.clone(), Space { size: 1000, used }) {
        let (Step::Copy(name) | Step::Remove(name, _)) = step;
        let changed = all.iter_mut().find(|it| it.reference == name).unwrap();
        *changed = match (step, &changed.presence) {
            (Step::Copy(_), &Presence::Missing(size)) => {
                assert!(
                    used + TRANSFER_FACTOR * size <= 850,
                    "the copy of {name} fills the disk"
                );
                used += size;
                steps.push(format!("+{name}"));
                spare(name, size)
            }
            (Step::Remove(..), Presence::Spare(image)) if !changed.is_current => {
                used -= image.size;
                steps.push(format!("-{name}"));
                missing(name, image.size)
            }
            other => panic!("invalid step {other:?}"),
        };
        assert!(steps.len() <= 3 * all.len(), "the steps do not end: {steps:?}");
    }
    steps.join(" ")
}

#[test]
fn current_images_are_copied_before_old_ones_within_their_share() {
    let all = vec![
        missing("new", 200),
        missing("a", 50),
        missing("b", 50),
        missing("c", 50),
    ];
    assert_eq!(settle(all, 100), "+new +a +b");
}

#[test]
fn image_is_not_copied_to_nearly_full_disk() {
    let all = || {
        vec![
            missing("new-large", 30),
            missing("new-small", 10),
            missing("a", 1),
        ]
    };
    assert_eq!(settle(all(), 800), "+new-small");
    assert_eq!(settle(all(), 830), "");
    assert_eq!(
        settle(vec![missing("new", u64::MAX), missing("a", u64::MAX)], 0),
        ""
    );
}

#[test]
fn oldest_revision_is_given_up_first() {
    let own = candidate("own", Presence::Own(image("own", 300)));
    let all = |size| {
        vec![
            spare("new", 100),
            spare("a", size),
            spare("b", size),
            spare("c", size),
            own.clone(),
        ]
    };
    assert_eq!(settle(all(30), 800), "");
    assert_eq!(settle(all(40), 600), "-c", "the share is exceeded");
    assert_eq!(settle(all(30), 840), "-c -b", "the disk fills up");
    assert_eq!(settle(all(30), 990), "-c -b -a");
}

#[test]
fn old_revision_is_displaced_only_if_newer_image_then_fits() {
    let all = |name, size| vec![missing(name, size), spare("b", 40), spare("c", 40)];
    assert_eq!(settle(all("new", 50), 730), "-c +new");
    assert_eq!(settle(all("new", 100), 730), "");
    assert_eq!(settle(all("a", 40), 100), "-c +a");
}

#[test]
fn shared_layers_count_once() {
    let build = |name: &str| {
        let layers = vec![(Digest::of(b"base"), 200), (Digest::of(name.as_bytes()), 10)];
        candidate(
            name,
            Presence::Spare(Summary {
                layers,
                ..image(name, 210)
            }),
        )
    };
    assert_eq!(settle(["new", "a", "b", "c"].map(build).into(), 500), "");
}

#[test]
fn deferred_image_does_not_block_others() {
    let deferred = |it| Candidate {
        is_deferred: true,
        ..it
    };
    assert_eq!(
        settle(
            vec![
                deferred(missing("new", 10)),
                missing("new-2", 10),
                missing("a", 10)
            ],
            0
        ),
        "+new-2 +a"
    );
    assert_eq!(settle(vec![spare("a", 10), deferred(spare("b", 10))], 900), "-a");
}

#[test]
fn copying_and_removing_always_end() {
    let mut random = Seeded(1);
    for _ in 0..5000 {
        let current = random.below(3);
        let mut used = random.below(900);
        let mut all = Vec::new();
        for index in 0..8 {
            let name = format!("{}{index}", if index < current { "new" } else { "" });
            let size = random.below(90);
            let is_present = random.below(2) == 0;
            used += if is_present { size } else { 0 };
            all.push(if is_present {
                spare(&name, size)
            } else {
                missing(&name, size)
            });
        }
        settle(all, used);
    }
}

#[test]
fn unneeded_spares_rank_last_and_registry_images_are_omitted() {
    let stored = ["unneeded", "a", "own", "recent"].map(|name| image(name, 1));
    let record = |index: usize, idle| {
        let reference = stored[index].references[0].clone();
        (
            &stored[index],
            SpareRecord {
                reference,
                idle: Duration::from_secs(idle),
            },
        )
    };
    let needs = [(0, "built"), (0, "pulled"), (0, "own"), (1, "a")].map(|(age, name)| Need {
        age,
        reference: format!("{name}:latest"),
    });
    let located = [LocatedImage {
        reference: "built:latest".into(),
        size: 7,
        ..LocatedImage::default()
    }];
    let found = candidates(
        &needs,
        &stored,
        vec![record(0, 9), record(1, 99), record(3, 1)],
        &located,
    );
    let found: Vec<_> = found.into_iter().map(|it| (it.is_current, it.presence)).collect();
    let [unneeded, a, own, recent] = stored;
    let old = [a, recent, unneeded].map(|image| (false, Presence::Spare(image)));
    assert_eq!(
        found[..2],
        [(true, Presence::Missing(7)), (true, Presence::Own(own))]
    );
    assert_eq!(found[2..], old);
}

#[test]
fn needs_cover_stopped_services_previous_specs_and_revisions() {
    let mut cluster = VirtualCluster::new(1, 1);
    let spec = |name, image: &str| {
        let mut spec = service_spec(name, 0);
        image.clone_into(&mut spec.task.container.image);
        spec
    };
    cluster.create_service(spec("built-in", "mesh/whoami:1")).unwrap();
    let plain = cluster.create_service(spec("plain", "plain:1")).unwrap();
    cluster.run_for(Duration::from_secs(10));
    cluster
        .update_service(plain, |spec| spec.task.container.image = "plain:2".into())
        .unwrap();
    let mut web = spec("shop_web", "web:3");
    web.labels.insert(STACK.to_owned(), "shop".to_owned());
    cluster.create_service(web).unwrap();
    for number in 1..=3 {
        let members = vec![Member {
            spec: spec("shop_web", &format!("web:{number}")),
            keeps_scale: false,
        }];
        let revision = Revision {
            stack: "shop".into(),
            number,
            members,
            ..Revision::default()
        };
        let writes = vec![Write::create(Object::Revision(revision.into()))];
        cluster
            .commit(&Transaction {
                at: cluster.now,
                writes,
            })
            .unwrap();
    }
    let found: Vec<_> = needs(&cluster.store, |image| image == "mesh/whoami:1")
        .iter()
        .map(|it| format!("{} {}", it.age, it.reference))
        .collect();
    assert_eq!(found, ["0 plain:2", "0 web:3", "1 plain:1", "1 web:2", "2 web:1"]);
}
