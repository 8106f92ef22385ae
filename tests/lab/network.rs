//! Tests overlay networks, published ports, load balancing and DNS.

mod dns_updates;
mod ebpf_forwarding;
mod egress;
mod firewall;
mod ingress;
mod interfaces;
mod ipv6;
mod isolation;
mod kept_addresses;
mod node_dns;
mod ports;
mod request_proxy;
mod resolvers;
mod vip;
mod weights;
