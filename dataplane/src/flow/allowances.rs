//! Names the tasks and clients that have reached an [allowance](mesh_abi::allowance).

use mesh_abi::allowance::{Allowance, AllowanceKey, TABLES_LEN};
use mesh_abi::map;
use mesh_process::limits::Resource;

use super::budgets::name;
use crate::bpf::maps::Hash;
use crate::bpf::pins::{BpfMapError, Pins};
use crate::desired::DesiredState;

/// The resource of each [`mesh_abi::allowance::Table`], in the order of the variants.
const RESOURCES: [Resource; TABLES_LEN as usize] = [
    Resource {
        name: "task-handshakes",
        finding: "has so many handshakes and short UDP flows that it evicts some while they are in use: inspect them \
                  with `meshctl flow ls`, and let it reuse its sockets",
    },
    Resource {
        name: "client-handshakes",
        finding: "has so many handshakes and UDP flows to published ports that it evicts some while they are in use: \
                  block the address, or spread its traffic over more nodes",
    },
    Resource {
        name: "fragments",
        finding: "sends fragmented packets so fast that some can be lost: keep its datagrams below the MTU",
    },
    Resource {
        name: "pings",
        finding: "pings so many tasks that its network policy can deny some replies: ping fewer tasks per second",
    },
    Resource {
        name: "backend-searches",
        finding: "sends segments of more unknown connections than this node searches for, so some can be reset: \
                  block the address unless it is a load balancer that has just switched nodes",
    },
    Resource {
        name: "early-fragments",
        finding: "sends more fragments out of order than this node can hold, so some are lost: keep its datagrams \
                  below the MTU",
    },
    Resource {
        name: "source-ports",
        finding: "found no free source port for a destination outside the cluster: inspect its connections with \
                  `meshctl flow ls`, and let it reuse them",
    },
];

/// Reports each owner that has reached a limit at or after `since`, in `CLOCK_MONOTONIC` nanoseconds. Fails if the map
/// cannot be read.
pub fn report(pins: &Pins, state: Option<&DesiredState>, since: u64) -> Result<(), BpfMapError> {
    Hash::open(pins, map::ALLOWANCES)?.walk(|key: AllowanceKey, allowance: Allowance| {
        if allowance.limited_at >= since.max(1)
            && let Some(resource) = RESOURCES.get(key.table as usize)
        {
            resource.reached(name(key.owner, state));
        }
        true
    })
}
