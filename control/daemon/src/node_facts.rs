//! Collects the host information that the agent needs (hostname, addresses, uplinks, MTU and resolver configuration)
//! and polls it for changes, such as a new address or name server from a DHCP lease.

use std::net::IpAddr;
use std::time::Duration;

use mesh_agent::handle::Event;
use mesh_agent::host::node_description::hostname;
use mesh_agent::host::resolver_config::ResolverConfig;
use mesh_agent::network::facts::NodeFacts;
use mesh_dataplane::netlink::{Netlink, NetlinkError};
use mesh_dataplane::netns::Netns;
use mesh_dataplane::uplinks::{self, Uplinks};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::address_follower::AddressFollower;
use crate::config::Config;
use crate::state::Membership;

/// Interval at which the daemon rereads the host's name, addresses, uplinks and resolver configuration. Polling is used
/// because inotify can watch only files, and the kernel limits the number of inotify instances.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Reads the current host information.
pub async fn gather(config: &Config, membership: &Membership) -> NodeFacts {
    let facts = NodeFacts {
        id: membership.node,
        hostname: String::new(),
        data_path_addr: membership.data_path_addr,
        path_mtu: 0,
        manager_addresses: membership.joined_through.ips(),
        uplinks: Vec::new(),
        resolver: ResolverConfig::default(),
    };
    refresh(facts, config).await
}

/// Re-reads the hostname, uplink interfaces and resolver configuration, and returns `facts` with the new values. A
/// value that cannot be read is left unchanged.
async fn refresh(mut facts: NodeFacts, config: &Config) -> NodeFacts {
    match find_uplinks(&config.uplinks, facts.data_path_addr).await {
        Ok(Uplinks {
            names,
            addresses,
            ipv6_addresses,
            path_mtu,
            left_out,
        }) => {
            config.describer.update(|engine| {
                engine.published_on = addresses.into_iter().map(IpAddr::V4).collect();
                engine.ipv6_addresses = ipv6_addresses.into_iter().collect();
                engine.excluded_interfaces = left_out;
            });
            (facts.uplinks, facts.path_mtu) = (names, path_mtu);
        }
        Err(error) => tracing::warn!(%error, "failed to read the host's network interfaces"),
    }
    match ResolverConfig::read() {
        Ok(resolver) => facts.resolver = resolver,
        Err(error) => {
            tracing::debug!(%error, "failed to read resolv.conf; keeping the previous resolver configuration");
        }
    }
    NodeFacts {
        hostname: hostname(),
        ..facts
    }
}

async fn find_uplinks(named: &[String], data_path_addr: IpAddr) -> Result<Uplinks, NetlinkError> {
    uplinks::find(&Netlink::open(&Netns::current()?)?, named, data_path_addr).await
}

/// Sends the agent an event whenever the host information changes, until `stop` is cancelled.
pub async fn follow(
    facts: NodeFacts,
    config: Config,
    addresses: AddressFollower,
    agent: UnboundedSender<Event>,
    stop: CancellationToken,
) {
    let (addresses, config) = (&addresses, &config);
    let poll = |known| async move {
        let Membership {
            data_path_addr,
            joined_through,
            ..
        } = addresses.poll().await;
        refresh(
            NodeFacts {
                data_path_addr,
                manager_addresses: joined_through.ips(),
                ..known
            },
            config,
        )
        .await
    };
    stop.run_until_cancelled(report_changes(facts, agent, poll)).await;
}

async fn report_changes<PollFuture: Future<Output = NodeFacts>>(
    mut known: NodeFacts,
    agent: UnboundedSender<Event>,
    poll: impl Fn(NodeFacts) -> PollFuture,
) {
    while !agent.is_closed() {
        sleep(POLL_INTERVAL).await;
        let seen = poll(known.clone()).await;
        if seen != known {
            known = seen;
            let NodeFacts {
                hostname,
                path_mtu,
                uplinks,
                resolver,
                ..
            } = &known;
            tracing::info!(
                hostname,
                path_mtu,
                ?uplinks,
                ?resolver,
                "host configuration changed"
            );
            // Ignore a send error, which only means that the agent has stopped.
            let _ = agent.send(Event::Node(Box::new(known.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mesh_model::id::NodeId;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn change_of_host_information_is_reported_once() {
        let facts = NodeFacts {
            id: NodeId::from_bits(1),
            hostname: "n1".to_owned(),
            data_path_addr: [192, 0, 2, 11].into(),
            uplinks: Vec::new(),
            path_mtu: 1500,
            manager_addresses: [].into(),
            resolver: ResolverConfig::default(),
        };
        let (agent, mut events) = mpsc::unbounded_channel();
        let polls = Cell::new(0_u16);
        let poll = |known: NodeFacts| {
            polls.set(polls.get() + 1);
            std::future::ready(NodeFacts {
                path_mtu: if polls.get() < 3 { 1500 } else { 1400 },
                ..known
            })
        };
        let reporter = report_changes(facts, agent, poll);
        let receiver = async {
            let Some(Event::Node(changed)) = events.recv().await else {
                panic!("expected a node event")
            };
            assert_eq!(changed.path_mtu, 1400);
            assert!(
                tokio::time::timeout(5 * POLL_INTERVAL, events.recv())
                    .await
                    .is_err(),
                "the change was reported twice"
            );
        };
        tokio::select! {
            () = reporter => panic!("polling stopped unexpectedly"),
            () = receiver => {}
        }
        assert!(polls.get() >= 7);
    }
}
