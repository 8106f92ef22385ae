//! Updates a running node's addresses when the addresses of the host's interfaces change.
//!
//! A new address is saved in the [`MembershipFile`]. The agent's session then reports it to the leader, `node_facts`
//! passes it to the dataplane, and the manager's supervisor restarts the manager at the new address.

use std::net::Ipv4Addr;

use mesh_agent::host::node_description::Describer;
use mesh_agent::session::NodeAddresses;
use mesh_model::spec::Role;
use tokio::sync::watch;

use crate::addresses::{connection_source, local_addresses};
use crate::error::DaemonError;
use crate::membership_file::MembershipFile;
use crate::state::Membership;

/// The component that keeps the node's saved and reported addresses up to date.
pub struct AddressFollower {
    membership_file: MembershipFile,
    describer: Describer,
    reported: watch::Sender<NodeAddresses>,
}

impl AddressFollower {
    /// Creates the follower and checks the host's addresses once.
    pub async fn start(membership_file: MembershipFile, describer: Describer) -> Self {
        let saved = membership_file.now();
        let reported = NodeAddresses {
            advertise: saved.advertise_addr,
            data_path: saved.data_path_addr,
        };
        let follower = Self {
            membership_file,
            describer,
            reported: watch::Sender::new(reported),
        };
        follower.poll().await;
        follower
    }

    /// Subscribes to the addresses that the node reports to the leader.
    pub fn reported(&self) -> watch::Receiver<NodeAddresses> {
        self.reported.subscribe()
    }

    /// Checks the host's addresses, applies any change, and returns the node's membership. Errors are logged.
    pub async fn poll(&self) -> Membership {
        if let Err(error) = self.update().await {
            tracing::warn!(%error, "failed to update the node's addresses");
        }
        self.membership()
    }

    /// Returns the membership with the current addresses.
    pub fn membership(&self) -> Membership {
        self.membership_file.now()
    }

    async fn update(&self) -> Result<(), DaemonError> {
        let machine = local_addresses().await?;
        let membership = self.membership_file.now();
        let saved = membership.addresses();
        // A manager stays on its network, because the workers may not reach it on another one.
        let is_lost =
            membership.role == Role::Worker && saved.clone().follow(&machine).needs_detection(&machine);
        let source = if is_lost {
            connection_source(&membership.managers).await
        } else {
            None
        };
        // Skip the write lock in the common case, because another writer can hold it while the disk hangs.
        let saving = if saved.clone().follow_route(source, &machine) == saved {
            Ok(())
        } else {
            self.membership_file
                .change(|it| it.set_addresses(it.addresses().follow_route(source, &machine)))
                .await
        };
        // If the new address could not be saved, report that the node has lost its old address.
        let now = self.membership_file.now().addresses();
        self.describer
            .update(|engine| engine.candidates = now.tunnel_candidates(&machine));
        let data_path = if now.has_data_path(&machine) {
            now.data_path
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let reported = NodeAddresses {
            advertise: now.advertise,
            data_path,
        };
        if self
            .reported
            .send_if_modified(|known| std::mem::replace(known, reported) != reported)
        {
            if data_path.is_unspecified() {
                tracing::error!(address = %now.data_path, "no working interface has the node's data path address");
            } else {
                tracing::info!(advertise = %now.advertise, %data_path, "node address changed");
            }
        }
        saving
    }
}
