use mesh_core::testing::Seeded;

use super::*;
use crate::forecast::node_losses;

/// Returns the effects of losing `host`, each as its subject and cause.
fn effects(cluster: &VirtualCluster, host: &str) -> Vec<String> {
    let advice = node_losses(&facts(cluster), &mut Seeded(7))
        .into_iter()
        .filter(|it| it.subject.name == host);
    advice
        .flat_map(|it| it.consequences)
        .map(|it| it.to_string())
        .collect()
}

/// Returns three nodes, each of which has enough memory for only one task of the service `large`.
fn cluster() -> VirtualCluster {
    let mut cluster = VirtualCluster::new(3, 1);
    let memory = cluster.node(node(1)).description.resources.memory_bytes;
    let mut large = service_spec("large", 3);
    large.task.resources.reservations.memory_bytes = memory / 3 * 2;
    for spec in [
        database("n3"),
        on_node("pinned", 1, "n2"),
        large,
        service_spec("web", 3),
        service_spec("one", 1),
    ] {
        start(&mut cluster, spec);
    }
    cluster
}

#[test]
fn forecast_names_quorum_services_and_data() {
    let cluster = cluster();
    let large = "service large: keeps only 2 of its replicas: no suitable node (insufficient resources on 2 nodes; 1 \
                 node not available for new tasks)";
    assert!(effects(&cluster, "n1")[0].starts_with("cluster: loses its quorum"));
    assert_eq!(
        effects(&cluster, "n3"),
        [
            "service db: stays down: volume data is on the node",
            large,
            "volume data: has no other copy"
        ]
    );
    assert!(effects(&cluster, "n2")[1].starts_with("service pinned: stays down: no suitable node"));
}

#[test]
fn loss_of_worker_has_the_predicted_effect() {
    for number in [2, 3] {
        let mut cluster = cluster();
        let effects = effects(&cluster, &format!("n{number}"));
        let predicted: Vec<_> = effects
            .iter()
            .filter_map(|it| it.strip_prefix("service ")?.split(':').next())
            .collect();
        cluster.silence(node(number));
        cluster.run_for(seconds(120));
        let problems = list(&facts(&cluster));
        let all = problems.iter().flat_map(Problem::with_consequences);
        let broken: Vec<_> = all
            .filter(|it| it.subject.kind == SubjectKind::Service)
            .map(|it| &it.subject.name)
            .collect();
        assert_eq!(broken, predicted);
    }
}

#[test]
fn forecast_names_copy_that_a_move_left_behind() {
    let mut cluster = VirtualCluster::new(3, 1);
    cluster.disk(node(3)).models_all_mounts = true;
    let id = start(&mut cluster, database("n3"));
    cluster.update_service(id, |spec| *spec = database("n2")).unwrap();
    for _ in 0..12 {
        cluster.run_for(seconds(3));
        let set = cluster.store.volume_location("data").unwrap().clone();
        if set.transfer.is_some() {
            cluster.end_move_step(&set, None);
        }
    }
    let now = cluster.now;
    cluster.disk(node(3)).left_at.insert("data".to_owned(), now);
    cluster.run_for(seconds(30));
    let effects = effects(&cluster, "n2");
    assert!(
        effects[1].starts_with("volume data: loses the writes since its stale copy on n3"),
        "{effects:?}"
    );
}

#[test]
fn single_node_gets_one_line() {
    let mut cluster = VirtualCluster::new(1, 1);
    start(&mut cluster, database("n1"));
    assert_eq!(
        outline(&node_losses(&facts(&cluster), &mut Seeded(7))),
        ["advice node n1 node-loss"]
    );
}
