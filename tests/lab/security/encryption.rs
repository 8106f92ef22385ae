//! Tests the encrypted tunnels between nodes.

mod overlay_networks;
mod sites;
mod tunnel_floods;
mod whole_cluster;
