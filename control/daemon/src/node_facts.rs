//! What the agent has to know of this machine, and what of it changes while the daemon runs: a lease brings another name
//! server, an operator renames the machine.

use std::net::IpAddr;
use std::time::Duration;

use mesh_agent::facts::NodeFacts;
use mesh_agent::handle::Event;
use mesh_agent::node_description::{self, LEFT_OUT_LABEL, hostname};
use mesh_agent::resolver_config::ResolverConfig;
use mesh_core::label::PUBLISHED_ON;
use mesh_dataplane::netlink::{Netlink, NetlinkError};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::uplinks::{self, Uplinks};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::state::Membership;

/// Time between two looks. Inotify would tell of files alone, and has few instances on a machine.
const LOOK: Duration = Duration::from_secs(2);

/// The facts as they are now.
pub async fn gather(config: &Config, membership: &Membership) -> NodeFacts {
    let facts = NodeFacts {
        id: membership.node,
        hostname: String::new(),
        data_path_addr: membership.data_path_addr,
        path_mtu: 0,
        uplinks: Vec::new(),
        resolver: ResolverConfig::default(),
    };
    look_again(facts, &config.uplinks).await
}

/// The same with what may have changed; `named` are the uplinks that the settings name.
async fn look_again(mut facts: NodeFacts, named: &[String]) -> NodeFacts {
    match find_uplinks(named, facts.data_path_addr).await {
        Ok(Uplinks { names, addresses, path_mtu, left_out }) => {
            node_description::set_list(PUBLISHED_ON, addresses);
            node_description::set_list(LEFT_OUT_LABEL, left_out);
            (facts.uplinks, facts.path_mtu) = (names, path_mtu);
        }
        Err(error) => tracing::warn!(%error, "the interfaces of this machine cannot be read"),
    }
    match ResolverConfig::read() {
        Ok(resolver) => facts.resolver = resolver,
        Err(error) => tracing::debug!(%error, "resolv.conf cannot be read: what it said last holds"),
    }
    NodeFacts { hostname: hostname(), ..facts }
}

async fn find_uplinks(named: &[String], data_path_addr: IpAddr) -> Result<Uplinks, NetlinkError> {
    uplinks::find(&Netlink::open(&Netns::current()?)?, named, data_path_addr).await
}

/// Tells the agent whenever its facts have changed, until `stop` says so.
pub async fn follow(
    facts: NodeFacts,
    named: Vec<String>,
    agent: UnboundedSender<Event>,
    stop: CancellationToken,
) {
    stop.run_until_cancelled(tell_changes(facts, agent, |known| look_again(known, &named))).await;
}

async fn tell_changes<Look: Future<Output = NodeFacts>>(
    mut known: NodeFacts,
    agent: UnboundedSender<Event>,
    look: impl Fn(NodeFacts) -> Look,
) {
    while !agent.is_closed() {
        sleep(LOOK).await;
        let seen = look(known.clone()).await;
        if seen != known {
            known = seen;
            let NodeFacts { hostname, path_mtu, uplinks, resolver, .. } = &known;
            tracing::info!(hostname, path_mtu, ?uplinks, ?resolver, "this machine has changed");
            // An agent that has ended needs no facts.
            let _ = agent.send(Event::Node(Box::new(known.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mesh_core::id::NodeId;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_change_is_told_once() {
        let facts = NodeFacts {
            id: NodeId::from_bits(1),
            hostname: "n1".to_owned(),
            data_path_addr: [192, 0, 2, 11].into(),
            uplinks: Vec::new(),
            path_mtu: 1500,
            resolver: ResolverConfig::default(),
        };
        let (agent, mut told) = mpsc::unbounded_channel();
        let looks = Cell::new(0_u16);
        let look = |known: NodeFacts| {
            looks.set(looks.get() + 1);
            std::future::ready(NodeFacts { path_mtu: if looks.get() < 3 { 1500 } else { 1400 }, ..known })
        };
        let telling = tell_changes(facts, agent, look);
        let hearing = async {
            let Some(Event::Node(changed)) = told.recv().await else { panic!("nothing was told") };
            assert_eq!(changed.path_mtu, 1400);
            assert!(tokio::time::timeout(5 * LOOK, told.recv()).await.is_err(), "told twice");
        };
        tokio::select! {
            () = telling => panic!("it has stopped looking"),
            () = hearing => {}
        }
        assert!(looks.get() >= 7);
    }
}
