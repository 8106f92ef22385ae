//! Reads flow records from the eBPF ring buffer.

use std::io;
use std::time::Duration;

use aya::maps::{MapData, RingBuf};
use mesh_abi::drop::DropReason;
use mesh_abi::net::{Endpoint, EndpointKey};
use mesh_abi::record::{Event, FlowRecord as Raw};
use mesh_policy::Label;
use mesh_process::essential;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;

use super::{FlowCounters, FlowEvent, FlowPath, FlowRecord};
use crate::bpf::maps::Hash;
use crate::bpf::sys;
use crate::reconciler::Applied;

/// Maximum number of records read before yielding to other tokio tasks.
const BATCH: usize = 256;

/// Polling interval of the ring buffer. The eBPF programs only send a wakeup once the buffer is a quarter full.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Spawns a task that sends every record from `ring` to `records`. `endpoints` is the `ENDPOINTS` map. The task runs
/// until it is aborted or polling `ring` fails.
pub fn spawn_reader(
    ring: RingBuf<MapData>,
    endpoints: Hash<EndpointKey, Endpoint>,
    applied: watch::Receiver<Applied>,
    records: broadcast::Sender<FlowRecord>,
) -> io::Result<JoinHandle<()>> {
    let mut ring = sys::watch_ring(ring)?;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    Ok(essential::spawn_forever("flow record reader", async move {
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                ready = ring.readable_mut() => match ready {
                    Ok(mut ready) => ready.clear_ready(),
                    Err(_) => return,
                }
            }
            while forward_batch(ring.get_mut(), &endpoints, &applied, &records) == BATCH {
                tokio::task::yield_now().await;
            }
        }
    }))
}

/// Reads up to [`BATCH`] flow records from `ring` and sends them to `records`. Returns the number of records read.
fn forward_batch(
    ring: &mut RingBuf<MapData>,
    endpoints: &Hash<EndpointKey, Endpoint>,
    applied: &watch::Receiver<Applied>,
    records: &broadcast::Sender<FlowRecord>,
) -> usize {
    let applied = applied.borrow().clone();
    let endpoint_at = |key| endpoints.get(&key).map_or(0, |endpoint: Endpoint| endpoint.id);
    let mut taken = 0;
    while taken < BATCH
        && let Some(item) = ring.next()
    {
        taken += 1;
        if records.receiver_count() != 0 {
            // Ignore send errors, which only mean that the last subscriber has just left.
            read(&item, &applied, endpoint_at).map(|record| records.send(record).ok());
        }
    }
    taken
}

/// Parses a flow record from the eBPF ring buffer. Returns `None` if it is truncated, or if its event type, drop
/// reason, protocol or flow kind is unknown. `endpoint_at` looks up an endpoint ID by address, and returns 0 if there
/// is none.
fn read(bytes: &[u8], applied: &Applied, endpoint_at: impl Fn(EndpointKey) -> u32) -> Option<FlowRecord> {
    let raw: Raw = sys::read_value(bytes)?;
    let reason =
        || DropReason::ALL.iter().find(|reason| **reason as u8 == raw.reason).map(|reason| reason.name());
    let event = match raw.event {
        number if number == Event::New as u8 => FlowEvent::New,
        number if number == Event::Closed as u8 => FlowEvent::Closed,
        number if number == Event::Refused as u8 => FlowEvent::Refused,
        number if number == Event::Dropped as u8 => FlowEvent::Dropped(reason()?),
        number if number == Event::Audited as u8 => FlowEvent::Audited(reason()?),
        _ => return None,
    };
    let path = FlowPath {
        protocol: super::protocol(raw.protocol)?,
        kind: super::kind(raw.kind)?,
        network: super::network(raw.vni),
        client: super::source(&raw.original),
        frontend: super::destination(&raw.original),
        backend: super::destination(&raw.translated),
        endpoint: raw.backend,
        service: applied.services.name(raw.service).map(str::to_owned),
        task: None,
        caller: None,
        caller_task: None,
        ingress_node: super::node(raw.node),
    };
    // A rejected or audited packet has no conntrack entry, so its record has no endpoint IDs. Look them up by address.
    let [opener, target] = match raw.backend {
        0 => [raw.original.src, raw.original.dst]
            .map(|address| endpoint_at(EndpointKey { vni: raw.vni, address })),
        backend => [raw.opener, backend],
    };
    let path =
        path.without_aliases(applied, raw.opener, &raw.translated)?.with_names(applied, opener, target);
    let figures = (raw.is_metered != 0).then(|| FlowCounters::new(raw.bytes, raw.handshake));
    let labels = [
        (DropReason::PolicyAllow, Label::Allow),
        (DropReason::PolicyClients, Label::Clients),
        (DropReason::PolicyEgress, Label::Egress),
    ];
    let label =
        labels.into_iter().find(|(reason, _)| *reason as u8 == raw.reason).map(|(_, label)| label.key());
    Some(FlowRecord { at: raw.at, event, path, figures, label })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::Protocol;
    use crate::flow::FlowKind;

    fn record() -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend(7_u64.to_ne_bytes());
        bytes.extend([192, 0, 2, 200, 192, 0, 2, 11, 0x9c, 0x40, 0x1f, 0x90]);
        bytes.extend([192, 0, 2, 200, 10, 0, 0, 3, 0x9c, 0x40, 0, 80]);
        for word in [mesh_abi::addressing::INGRESS_VNI, 42, 0] {
            bytes.extend(word.to_ne_bytes());
        }
        bytes.extend([192, 0, 2, 11]);
        bytes.extend([6, 1, 3, 0, 0, 0, 0, 0]);
        bytes.extend([0; 32]);
        bytes
    }

    #[test]
    fn record_written_by_ebpf_programs_is_parsed() {
        let read = read(&record(), &Applied::default(), |_| 0).unwrap();
        assert_eq!((read.at, read.event), (7, FlowEvent::New));
        let path = read.path;
        assert_eq!((path.protocol, path.kind, path.network), (Protocol::Tcp, FlowKind::Published, None));
        assert_eq!(path.client.to_string(), "192.0.2.200:40000");
        assert_eq!(path.frontend.to_string(), "192.0.2.11:8080");
        assert_eq!(path.backend.to_string(), "10.0.0.3:80");
        assert_eq!((path.endpoint, path.ingress_node), (42, Some([192, 0, 2, 11].into())));
    }

    #[test]
    fn unknown_or_truncated_records_are_skipped() {
        let mut unknown = record();
        unknown[49] = 9;
        assert_eq!(read(&unknown, &Applied::default(), |_| 0), None);
        assert_eq!(read(&record()[..40], &Applied::default(), |_| 0), None);
    }
}
