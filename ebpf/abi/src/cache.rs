//! What the programs remember for a moment, so that most packets ask for little. Nothing is lost with it.

use crate::byte_order::Be32;

shared! {
    /// Where packets to an address go next ([`crate::map::NEXT_HOPS`]).
    pub struct NextHop: 36 {
        /// The address.
        pub address: Be32,
        /// Whom the packets are from: routes may depend on it.
        pub source: Be32,
        /// The moment when the node was asked.
        pub since: u32,
        /// Link-layer addresses of the next hop and of the node's interface, as in a packet.
        pub macs: [u16; 6],
        /// Index of that interface; 0 when the node knows no way, or has to ask for an address first.
        pub ifindex: u32,
        /// Whether a packet went there since.
        pub used: u32,
        /// State of the generator of tunnel packets' identifications.
        pub ids: u32,
    }

    /// A flow as its packets come to one place.
    pub struct KnownKey: 16 {
        /// Source address.
        pub src: Be32,
        /// Destination address.
        pub dst: Be32,
        /// Source port (lower half) and destination port, as in a packet.
        pub ports: u32,
        /// Kind of the place and protocol, and the interface or network.
        pub place: u32,
    }

    /// What was done to the last packet of a flow, and is done to the next ones ([`crate::map::KNOWN_FLOWS`]).
    pub struct KnownFlow: 92 {
        /// The flow.
        pub key: KnownKey,
        /// The moment when it was noted.
        pub since: u32,
        /// [`crate::map::GENERATION`] then.
        pub generation: u32,
        /// Value of [`crate::map::FLOW_EPOCHS`] then.
        pub epoch: u32,
        /// TCP: the packet's sequence number.
        pub number: u32,
        /// New source address.
        pub src: Be32,
        /// New destination address.
        pub dst: Be32,
        /// New ports, as [`KnownKey::ports`].
        pub ports: u32,
        /// What the new addresses add to a sum.
        pub addresses_sum: u16,
        /// What the new ports add to a sum.
        pub ports_sum: u16,
        /// New link-layer addresses.
        pub macs: [u16; 6],
        /// [`crate::counter::Path`]s that count it, each plus one, a byte each.
        pub paths: u32,
        /// Where it goes: action, interface, network, node, and the largest packet that fits.
        pub verdict: [u32; 5],
        /// The node whose tunnel it comes out of, or the number in its task's MAC address; 0 on an uplink.
        pub from: Be32,
        /// Where its bytes are counted: place in [`crate::map::METERS`] and direction; 0 is nowhere.
        pub meter: u32,
    }
}
