//! Tests that a stack is refused exactly if the allocator could not give all its tasks an address.

use mesh_model::object::Member;

use super::*;
use crate::command::stack::Options;

fn deploy(cluster: &mut VirtualCluster, specs: &[ServiceSpec]) -> Result<(), Refusal> {
    let options = Options {
        stack: "shop".to_owned(),
        ..Options::default()
    };
    let member = |spec: &ServiceSpec| Member {
        spec: spec.clone(),
        keeps_scale: false,
    };
    let members = specs.iter().map(member).collect();
    let plan = cluster.change_stack(&options, |it| it.deploy(members, String::new()));
    cluster.run_for(SETTLE_TIME);
    plan.map(drop).map_err(|problem| *problem.refusal)
}

fn shortfall(result: Result<(), Refusal>) -> Option<(usize, usize)> {
    match result {
        Ok(()) => None,
        Err(Refusal::NetworkTooSmall { needed, usable, .. }) => Some((needed, usable)),
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn stack_that_cannot_fit_its_subnet_is_refused() {
    let mut cluster = VirtualCluster::new(2, 1);
    let net = [cluster.create_network(in_subnet("net", "10.9.0.0/29")).unwrap()];
    let agent = ServiceSpec {
        mode: ServiceMode::Global,
        ..joining("agent", 1, &net)
    };
    let large = [agent.clone(), joining("web", 2, &net)];
    assert_eq!(shortfall(deploy(&mut cluster, &large)), Some((6, 5)));
    assert_eq!(cluster.store.services().count(), 0);

    deploy(&mut cluster, &[agent, joining("web", 1, &net)]).unwrap();
    let running = cluster
        .store
        .tasks()
        .filter(|it| it.status.state == TaskState::Running);
    assert_eq!(running.count(), 3);
}

#[test]
fn stack_in_overfull_subnet_can_shrink_but_not_grow() {
    let mut cluster = VirtualCluster::new(1, 1);
    let net = [cluster.create_network(in_subnet("net", "10.9.0.0/29")).unwrap()];
    deploy(&mut cluster, &[joining("web", 1, &net)]).unwrap();
    let web = cluster.store.service_by_name("web").unwrap().id;
    scale(&mut cluster, web, 8);
    for (replicas, expected) in [(9, Some((10, 5))), (8, None), (6, None)] {
        let result = deploy(&mut cluster, &[joining("web", replicas, &net)]);
        assert_eq!(shortfall(result), expected, "{replicas} replicas");
    }
}
