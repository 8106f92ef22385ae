//! Tests the request proxy's table. Each step also compares the incremental result with a computation from scratch.

use mesh_dataplane::CallerAliases;
use mesh_proxy::forward::Role::{Draining, Preferred};
use mesh_route::AppProtocol;

use super::*;
use crate::network::renderer::tests::Incremental;
use crate::samples::{self, WEB};

#[test]
fn request_proxy_table_follows_tasks_aliases_and_label() {
    let (mut set, mut facts, web) = (samples::set(), samples::facts(), ServiceId::from_bits(WEB));
    let (mut incremental, mut result) = (Incremental::default(), AliasedTable::default());
    let alias = |last| Ipv4Addr::new(240, 0, 0, last);
    let mut step = |set: &_, facts: &_, frontend| {
        incremental.check(set, facts);
        let view = incremental.network.as_ref().unwrap();
        let steered = view.state.vips.iter().filter(|it| it.proxied.is_some());
        assert!(
            steered
                .map(|it| it.vni)
                .eq(view.frontends.keys().map(|key| key.0))
        );
        assert!(view.frontends.len() <= 1, "the ingress network is not proxied");
        let aliases = ProxyAliases {
            callers: [(
                102,
                CallerAliases {
                    inbound: alias(1),
                    outbound: alias(2),
                },
            )]
            .into(),
            frontends: view.frontends.keys().map(|key| (*key, alias(frontend))).collect(),
        };
        assert!(result.update(view, aliases.clone()) && !result.update(view, aliases));
        assert_eq!(result.table.callers[&alias(1)].address, samples::address(1, 2));
        assert!(result.table.frontends.keys().all(|it| *it == alias(frontend)));
        result
            .table
            .frontends
            .values()
            .flat_map(|it| &it.upstream.backends)
            .map(|it| it.role)
            .collect::<Vec<_>>()
    };
    set.services[&web].requests.ports.insert(80, AppProtocol::Grpc);
    assert_eq!(step(&set, &facts, 3), [Preferred; 2]);
    assert_eq!(step(&set, &facts, 4), [Preferred; 2]);
    facts.tasks.values_mut().for_each(|task| task.serving = false);
    assert_eq!(step(&set, &facts, 4), [Draining, Preferred]);
    set.services[&web].requests.ports.clear();
    assert_eq!(step(&set, &facts, 4), []);
}
