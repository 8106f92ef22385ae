//! Netlink notifications about link and address changes.

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use mesh_process::essential;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NetlinkPayload;

use super::NetlinkError;
use crate::netns::Netns;

/// A link or address change in a network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetEvent {
    /// An address was added, changed or removed on the link with this index.
    Addresses(u32),
    /// The link with this name was created or changed.
    Link(String),
    /// The link with this name was deleted.
    LinkGone(String),
}

/// Stream of the link and address changes that occur after it is opened.
pub struct NetEvents {
    stream: BoxStream<'static, NetEvent>,
}

impl NetEvents {
    /// Subscribes to changes in `netns`. Must be called in a tokio runtime.
    pub fn open(netns: &Netns) -> Result<Self, NetlinkError> {
        let runtime = tokio::runtime::Handle::current();
        let made = netns.run(|| {
            let _reactor = runtime.enter();
            rtnetlink::new_multicast_connection(&[
                MulticastGroup::Link,
                MulticastGroup::Ipv4Ifaddr,
                MulticastGroup::Ipv6Ifaddr,
            ])
        })?;
        let (connection, handle, messages) = made.map_err(|source| NetlinkError::Socket {
            netns: netns.name().to_owned(),
            source,
        })?;
        essential::spawn("netlink events", connection);
        let stream = messages
            .filter_map(move |received| {
                // Capture the netlink handle in this closure, so that the handle lives as long as the event stream.
                let _open = &handle;
                std::future::ready(match received.map(|(message, _)| message.payload) {
                    Ok(NetlinkPayload::InnerMessage(inner)) => read_event(&inner),
                    _ => None,
                })
            })
            .boxed();
        Ok(Self { stream })
    }

    /// Waits for the next event. Returns `None` once the socket is closed.
    pub async fn next(&mut self) -> Option<NetEvent> {
        self.stream.next().await
    }
}

fn read_event(message: &RouteNetlinkMessage) -> Option<NetEvent> {
    match message {
        RouteNetlinkMessage::NewAddress(address) | RouteNetlinkMessage::DelAddress(address) => {
            Some(NetEvent::Addresses(address.header.index))
        }
        RouteNetlinkMessage::NewLink(link) => name_of(link).map(NetEvent::Link),
        RouteNetlinkMessage::DelLink(link) => name_of(link).map(NetEvent::LinkGone),
        _ => None,
    }
}

fn name_of(link: &LinkMessage) -> Option<String> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.clone()),
        _ => None,
    })
}
