//! Tests membership, the failures of managers and workers, and upgrades.

mod address_changes;
mod busy_cpu;
mod control_plane_faults;
mod crashes;
mod failover;
mod linearizability;
mod lost_nodes;
mod manager_outage;
mod node_add;
mod random_membership;
mod roles_and_root_ca;
mod sessions;
mod upgrade;
