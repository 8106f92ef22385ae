//! The cluster settings in an assignment, and their backward-compatible encoding.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::spec::{ClusterSpec, IngressReply};

/// The cluster settings that agents and the dataplane need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredSettings", into = "StoredSettings")]
pub struct ClusterSettings {
    /// UDP port for VXLAN overlay traffic.
    pub data_path_port: u16,
    /// The path that replies from published ports take: back through the node that received the request, or directly to
    /// the client.
    pub ingress_reply: IngressReply,
    /// Interval between an agent's heartbeats.
    pub heartbeat: Duration,
    /// Whether tasks are blocked from reaching the cloud metadata address ([`crate::label::BLOCK_METADATA`]).
    pub block_metadata: bool,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        let cluster = ClusterSpec::default();
        Self {
            data_path_port: cluster.data_path_port,
            ingress_reply: cluster.ingress_reply,
            heartbeat: cluster.heartbeat,
            block_metadata: false,
        }
    }
}

/// The stored form of [`ClusterSettings`]. postcard cannot default a field, so newer settings are stored in additional
/// variants of [`ReplySlot`]. Saved agent state from earlier releases thus stays readable, and its digest stays valid.
#[derive(Serialize, Deserialize)]
struct StoredSettings {
    data_path_port: u16,
    ingress_reply: ReplySlot,
    heartbeat: Duration,
}

/// The variants of [`IngressReply`], followed by variants that also carry newer settings. New variants go at the end.
#[derive(Serialize, Deserialize)]
enum ReplySlot {
    Through,
    Direct,
    BlockingMetadata(IngressReply),
}

impl From<ClusterSettings> for StoredSettings {
    fn from(settings: ClusterSettings) -> Self {
        let ClusterSettings { data_path_port, ingress_reply, heartbeat, block_metadata } = settings;
        let ingress_reply = match ingress_reply {
            reply if block_metadata => ReplySlot::BlockingMetadata(reply),
            IngressReply::Through => ReplySlot::Through,
            IngressReply::Direct => ReplySlot::Direct,
        };
        Self { data_path_port, ingress_reply, heartbeat }
    }
}

impl From<StoredSettings> for ClusterSettings {
    fn from(StoredSettings { data_path_port, ingress_reply, heartbeat }: StoredSettings) -> Self {
        let (ingress_reply, block_metadata) = match ingress_reply {
            ReplySlot::Through => (IngressReply::Through, false),
            ReplySlot::Direct => (IngressReply::Direct, false),
            ReplySlot::BlockingMetadata(reply) => (reply, true),
        };
        Self { data_path_port, ingress_reply, heartbeat, block_metadata }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_and_keep_earlier_encoding() {
        for ingress_reply in [IngressReply::Through, IngressReply::Direct] {
            let open = ClusterSettings { ingress_reply, ..ClusterSettings::default() };
            let earlier = postcard::to_stdvec(&(open.data_path_port, ingress_reply, open.heartbeat));
            assert_eq!(postcard::to_stdvec(&open), earlier);
            for settings in [open, ClusterSettings { block_metadata: true, ..open }] {
                assert_eq!(postcard::from_bytes(&postcard::to_stdvec(&settings).unwrap()), Ok(settings));
            }
        }
    }
}
