//! Tests that specs with the same meaning never replace a task.

use mesh_model::spec::{Mount, TaskSpec};
use proptest::prelude::{Just, Strategy, any};

use super::*;
use crate::testing::{cases, volume};

/// Generates every order of `items`.
fn shuffled(items: [&str; 3]) -> impl Strategy<Value = Vec<String>> + use<> {
    Just(items.map(str::to_owned).to_vec()).prop_shuffle()
}

/// Generates different ways to write the same task spec.
fn spellings() -> impl Strategy<Value = TaskSpec> {
    let lists = (
        shuffled(["A=1", "AB=2", "C="]),
        shuffled(["data", "logs", "cache"]),
        shuffled(["10", "20", "30"]),
        shuffled(["CAP_CHOWN", "CAP_KILL", "CAP_SETUID"]),
        shuffled([
            "node.hostname==n1",
            "node.role==manager",
            "node.platform.os==linux",
        ]),
    );
    (lists, any::<[bool; 4]>()).prop_map(|((env, volumes, groups, capabilities, constraints), is_long)| {
        let mut task = service_spec("web", 1).task;
        task.placement.constraints = constraints.iter().map(|it| it.parse().unwrap()).collect();
        let container = &mut task.container;
        container.env = env;
        container.image = String::from(if is_long[0] {
            "docker.io/library/redis:7"
        } else {
            "redis:7"
        });
        container.stop_signal = Some(String::from(if is_long[1] {
            "SIGINT"
        } else if is_long[0] {
            "2"
        } else {
            "INT"
        }));
        container.stop_grace_period = is_long[2].then_some(container.stop_grace());
        let slash = if is_long[3] { "/" } else { "" };
        let mounts = volumes.iter().map(|name| Mount {
            target: format!("/{name}{slash}"),
            ..volume(name)
        });
        container.options.mounts = mounts.collect();
        (container.options.groups, container.options.capability_add) = (groups, capabilities);
        task
    })
}

proptest::proptest! {
    #![proptest_config(cases(64))]

    #[test]
    fn specs_with_same_meaning_never_replace_a_task(first in spellings(), second in spellings()) {
        let mut cluster = VirtualCluster::new(1, 7);
        let mut spec = service_spec("web", 1);
        spec.task = first;
        let service = cluster.create_service(spec).unwrap();
        converge(&mut cluster, service, 1);
        let before = ids(&cluster.live(service));
        cluster.update_service(service, |spec| spec.task = second).unwrap();
        cluster.run_for(SOON);
        assert_eq!((ids(&cluster.live(service)), state_of(&cluster, service)), (before, None));
    }
}

#[test]
fn order_matters_among_values_of_same_variable() {
    let mut first = service_spec("web", 1).task;
    first.container.env = vec!["A=1".to_owned(), "A=2".to_owned()];
    let mut second = first.clone();
    second.container.env.reverse();
    assert!(!first.is_equivalent(&second));
}
