//! Backward-compatible encoding of the cluster's settings. It uses the technique that `container_options/encoding.rs`
//! describes: a spec without newer settings is encoded exactly as in earlier releases.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ClusterSpec, IngressReply, RaftTicks};

/// The binary encoding of the `ClusterSpec::ingress_reply` field. The first two variants are those of [`IngressReply`].
/// Later variants also carry the settings that were added after the first binary format.
#[derive(Serialize, Deserialize)]
enum IngressReplySlot {
    Through,
    Direct,
    WithRaftTicks(IngressReply, RaftTicks),
}

impl Serialize for ClusterSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            labels,
            task_history_limit,
            heartbeat,
            certificate_life,
            autolock,
            snapshot_interval,
            entries_kept,
            default_address_pool,
            subnet_prefix_len,
            data_path_port,
            ingress_reply,
            replace_after,
            raft_ticks,
        } = self;
        let slot = match (*ingress_reply, *raft_ticks) {
            (IngressReply::Through, RaftTicks::DEFAULT) => IngressReplySlot::Through,
            (IngressReply::Direct, RaftTicks::DEFAULT) => IngressReplySlot::Direct,
            (reply, ticks) => IngressReplySlot::WithRaftTicks(reply, ticks),
        };
        let general = (labels, task_history_limit, heartbeat, certificate_life, autolock);
        let log = (snapshot_interval, entries_kept);
        let network = (default_address_pool, subnet_prefix_len, data_path_port);
        (general, log, network, slot, replace_after).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ClusterSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (general, log, network, slot, replace_after) = Deserialize::deserialize(deserializer)?;
        let (labels, task_history_limit, heartbeat, certificate_life, autolock) = general;
        let (snapshot_interval, entries_kept) = log;
        let (default_address_pool, subnet_prefix_len, data_path_port) = network;
        let (ingress_reply, raft_ticks) = match slot {
            IngressReplySlot::Through => (IngressReply::Through, RaftTicks::DEFAULT),
            IngressReplySlot::Direct => (IngressReply::Direct, RaftTicks::DEFAULT),
            IngressReplySlot::WithRaftTicks(reply, ticks) => (reply, ticks),
        };
        Ok(Self {
            labels,
            task_history_limit,
            heartbeat,
            certificate_life,
            autolock,
            snapshot_interval,
            entries_kept,
            default_address_pool,
            subnet_prefix_len,
            data_path_port,
            ingress_reply,
            replace_after,
            raft_ticks,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default settings with direct ingress replies, encoded in the first binary format.
    const FIRST_FORMAT: &[u8] =
        b"\x00\x05\x01\x00\x80\xce\xda\x03\x00\x00\x90\x4e\xf4\x03\x01\x00\x0a\x00\x00\x00\x08\x18\xb5\x25\x01\x0a\x00";

    #[test]
    fn cluster_spec_keeps_first_format_unless_raft_ticks_are_set() {
        let mut spec = ClusterSpec { ingress_reply: IngressReply::Direct, ..ClusterSpec::default() };
        assert_eq!(postcard::to_stdvec(&spec).unwrap(), FIRST_FORMAT);
        assert_eq!(postcard::from_bytes(FIRST_FORMAT), Ok(spec.clone()));
        spec.raft_ticks = RaftTicks { election: 50, heartbeat: 2 };
        assert_eq!(postcard::from_bytes(&postcard::to_stdvec(&spec).unwrap()), Ok(spec));
    }
}
