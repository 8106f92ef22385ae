//! Generates `docs/reference/drop-reasons.md` from the descriptions in `mesh-abi`.

use mesh_abi::counter::Path;
use mesh_abi::drop::DropReason;

use super::page;

const INTRODUCTION: &str = "
The eBPF dataplane counts every packet that it drops by reason, and the packets that it handles by path. This page
explains those names. Each node has its own counters, which you can read from its [metrics](metrics.md) or from
`GET /mesh/v1/counters` in its [API](api.md). [Troubleshooting](../operations/troubleshooting.md) shows how to use them.

## Drop reasons

The reason appears in the `reason` label of `mesh_dataplane_dropped_packets_total`.
`meshctl flow ls --since 10m --filter event=dropped` shows the packets, [up to a rate limit](../guides/flows.md).";

const PATHS: &str = "
## Path counters

The path appears in the `path` label of `mesh_dataplane_packets_total` and `mesh_dataplane_bytes_total`. One packet can
be counted under several paths, so the sum of the counters is not the total traffic. A backend is a task that receives
the traffic of a virtual IP (VIP) or a published port.";

#[test]
fn drop_reasons_reference_page_is_current() {
    let row = |name: &str, description: &str| [format!("`{name}`"), description.to_owned()];
    let mut reasons: Vec<_> = DropReason::ALL
        .iter()
        .map(|it| row(it.name(), it.description()))
        .collect();
    let mut paths: Vec<_> = Path::ALL
        .iter()
        .map(|it| row(it.name(), it.description()))
        .collect();
    reasons.sort();
    paths.sort();
    let blocks = [
        INTRODUCTION.to_owned(),
        page::table(["Reason", "Description"], reasons),
        PATHS.to_owned(),
        page::table(["Path", "Description"], paths),
    ];
    page::check("drop-reasons.md", "Drop reasons and path counters", &blocks);
}
