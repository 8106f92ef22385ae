//! Flags for the settings of a new node that `swarm init`, `swarm join` and `node add` share.

use clap::Args;
use mesh_api::engine::swarm::JoinRequest;

/// Flags for the addresses, the availability and the runtime of a new node. An empty address selects the default.
#[derive(Debug, Args)]
pub struct NodeFlags {
    #[arg(help = "Advertised address (format: <ip|interface>[:port])")]
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    pub advertise_addr: String,
    #[arg(help = "Listen address (format: <ip>[:port]) [default: 0.0.0.0:2377]")]
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        default_value = "",
        hide_default_value = true
    )]
    pub listen_addr: String,
    /// Address or interface to use for data path traffic [default: the advertised address]
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    pub data_path_addr: String,
    /// Availability of the node
    #[arg(long, value_name = "AVAILABILITY", default_value = "active", value_parser = ["active", "pause", "drain"])]
    pub availability: String,
    /// Container runtime for the tasks of this node. 'auto' selects docker if a Docker Engine is reachable, and native
    /// otherwise [default: the value of meshd --runtime, or auto]
    #[arg(long, value_name = "RUNTIME", value_parser = ["auto", "docker", "native"])]
    pub runtime: Option<String>,
}

impl NodeFlags {
    /// Returns the request to join through the manager at `remote`.
    pub fn join_request(&self, remote: String, join_token: String) -> JoinRequest {
        JoinRequest {
            listen_addr: self.listen_addr.clone(),
            advertise_addr: self.advertise_addr.clone(),
            data_path_addr: self.data_path_addr.clone(),
            remote_addrs: vec![remote],
            join_token,
            availability: self.availability.clone(),
            runtime: self.runtime.clone().unwrap_or_default(),
        }
    }

    /// Returns whether any flag differs from its default.
    pub fn is_set(&self) -> bool {
        !self.daemon_flags().is_empty() || self.availability != "active"
    }

    /// Returns the flags of meshd that select the same addresses and runtime.
    pub fn daemon_flags(&self) -> Vec<String> {
        let flags = [
            ("advertise-addr", self.advertise_addr.as_str()),
            ("listen-addr", &self.listen_addr),
            ("data-path-addr", &self.data_path_addr),
            ("runtime", self.runtime.as_deref().unwrap_or_default()),
        ];
        let specified = flags.into_iter().filter(|(_, value)| !value.is_empty());
        specified
            .map(|(name, value)| format!("--{name}={value}"))
            .collect()
    }
}
