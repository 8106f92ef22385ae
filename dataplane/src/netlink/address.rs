//! Netlink operations on IP addresses and neighbour entries.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::NeighbourMessageBuilder;

use super::{Mac, Netlink, NetlinkError, dump};

impl Netlink {
    /// Adds an address to a link. Succeeds if the link already has the address. An IPv6 address is usable at once,
    /// without duplicate address detection.
    pub async fn add_address(&self, link: &str, address: IpNet) -> Result<(), NetlinkError> {
        let index = self.link(link).await?.index;
        let mut request = self
            .handle
            .address()
            .replace_ip(index, address.addr(), address.prefix_len());
        request
            .message_mut()
            .header
            .flags
            .set(AddressHeaderFlags::NoDad, address.addr().is_ipv6());
        request
            .execute()
            .await
            .map_err(|error| NetlinkError::new(format!("add address {address} to {link}"), error))
    }

    /// Returns the addresses of a link.
    pub async fn addresses(&self, link: &str) -> Result<Vec<IpNet>, NetlinkError> {
        let index = self.link(link).await?.index;
        Ok(self.all_addresses().await?.remove(&index).unwrap_or_default())
    }

    /// Returns the addresses of all links, keyed by interface index. Links without addresses are omitted.
    pub async fn all_addresses(&self) -> Result<BTreeMap<u32, Vec<IpNet>>, NetlinkError> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for message in self.list_addresses().await? {
            all.entry(message.header.index)
                .or_default()
                .extend(read_address(&message));
        }
        Ok(all)
    }

    /// Returns the IPv6 addresses that are temporary (RFC 8981), deprecated or tentative (RFC 4862).
    pub async fn unstable_addresses(&self) -> Result<Vec<IpAddr>, NetlinkError> {
        // `IFA_F_TEMPORARY` has the value of `IFA_F_SECONDARY`.
        let flags =
            AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated | AddressHeaderFlags::Tentative;
        let all = self.list_addresses().await?;
        let unstable = all
            .iter()
            .filter(|message| message.header.flags.intersects(flags));
        Ok(unstable
            .filter_map(read_address)
            .map(|net| net.addr())
            .filter(IpAddr::is_ipv6)
            .collect())
    }

    /// Returns the IPv6 addresses at which other machines can reach the link `index` for a long time. Deprecated
    /// addresses come last, and unique local addresses after the other preferred ones.
    pub async fn reachable_ipv6_addresses(&self, index: u32) -> Result<Vec<Ipv6Addr>, NetlinkError> {
        let transient = AddressHeaderFlags::Secondary | AddressHeaderFlags::Tentative;
        let mut found = Vec::new();
        for message in self.list_addresses().await? {
            let flags = message.header.flags;
            if let Some(IpAddr::V6(address)) = read_address(&message).map(|net| net.addr())
                && message.header.index == index
                && !(flags.intersects(transient) || address.is_loopback() || address.is_unicast_link_local())
            {
                found.push((
                    flags.contains(AddressHeaderFlags::Deprecated),
                    address.is_unique_local(),
                    address,
                ));
            }
        }
        found.sort_unstable();
        Ok(found.into_iter().map(|(_, _, address)| address).collect())
    }

    async fn list_addresses(&self) -> Result<Vec<AddressMessage>, NetlinkError> {
        dump("addresses", || self.handle.address().dump().execute()).await
    }

    /// Removes an address from a link. Returns `false` if the link did not have it.
    pub async fn delete_address(&self, link: &str, address: IpNet) -> Result<bool, NetlinkError> {
        let index = self.link(link).await?.index;
        let refused = |error| NetlinkError::new(format!("remove address {address} from {link}"), error);
        let messages = self.list_addresses().await?;
        let Some(found) = messages
            .into_iter()
            .find(|message| message.header.index == index && read_address(message) == Some(address))
        else {
            return Ok(false);
        };
        self.handle
            .address()
            .del(found)
            .execute()
            .await
            .map_err(refused)?;
        Ok(true)
    }

    /// Adds or replaces a permanent neighbour entry, so that the address is not resolved with ARP.
    pub async fn set_neighbour(&self, link: &str, neighbour: IpAddr, mac: Mac) -> Result<(), NetlinkError> {
        let index = self.link(link).await?.index;
        let message = NeighbourMessageBuilder::new()
            .ifindex(index)
            .destination(neighbour)
            .link_layer_address(&mac.0)
            .build();
        self.handle
            .neighbour()
            .replace(message)
            .execute()
            .await
            .map_err(|error| {
                NetlinkError::new(format!("add a neighbour entry for {neighbour} on {link}"), error)
            })
    }
}

fn read_address(message: &AddressMessage) -> Option<IpNet> {
    let find = |local: bool| {
        message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Local(address) if local => Some(*address),
            AddressAttribute::Address(address) if !local => Some(*address),
            _ => None,
        })
    };
    IpNet::new(find(true).or_else(|| find(false))?, message.header.prefix_len).ok()
}
