//! `GET /containers/ID/stats` and `GET /containers/ID/top`. What a task uses is looked at when somebody asks, and as long as
//! somebody reads.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json as Answer;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, stream};
use mesh_api::engine::container::ContainerTop;
use mesh_api::engine::stats::{
    BlockEntry, BlockStats, CpuStats, CpuUsage, InterfaceStats, MemoryStats, PidsStats, Stats, Throttling,
};
use mesh_convert::nano_time_text;
use mesh_core::id::TaskId;
use mesh_runtime::Runtime;
use mesh_runtime::usage::{InterfaceUsage, Usage};
use tokio::time::sleep;

use super::find_running;
use crate::error::ApiError;
use crate::extract::{Params, Path};
use crate::{Api, answer};

/// Time from one look to the next.
const INTERVAL: Duration = Duration::from_secs(1);

/// What ps shows when nothing is asked for.
const PS_OPTIONS: &str = "-ef";

/// `GET /containers/ID/top`
pub async fn top(
    State(api): State<Api>,
    Path(id): Path,
    params: Params,
) -> Result<Answer<ContainerTop>, ApiError> {
    let (runtime, found) = find_running(&api, &id).await?;
    let options = Some(params.text("ps_args")).filter(|options| !options.is_empty()).unwrap_or(PS_OPTIONS);
    let table = runtime.processes(&found.launch.id, options).await?;
    Ok(Answer(ContainerTop { titles: table.titles, processes: table.rows }))
}

/// `GET /containers/ID/stats`: every second until the container ends; once with `stream=0`, and without looking twice
/// with `one-shot`, too.
pub async fn of_container(
    State(api): State<Api>,
    Path(id): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let (runtime, found) = find_running(&api, &id).await?;
    let container = Watched {
        runtime,
        task: found.launch.id,
        name: format!("/{}", found.launch.name),
        id: found.prepared.container_id,
    };
    let first = container.runtime.usage(&container.task).await?;
    if params.text("stream").is_empty() || params.switch("stream") {
        let body = answer::until_closed(&api.closing, lines(container, first));
        return Ok(([(CONTENT_TYPE, "application/json")], body).into_response());
    }
    if params.switch("one-shot") {
        return Ok(Answer(container.show(None, &first)).into_response());
    }
    sleep(INTERVAL).await;
    let second = container.runtime.usage(&container.task).await?;
    Ok(Answer(container.show(Some(&first), &second)).into_response())
}

/// A container that somebody looks at.
struct Watched {
    runtime: Arc<dyn Runtime>,
    task: TaskId,
    name: String,
    id: String,
}

/// A line for each look, beginning with one that was taken already.
fn lines(container: Watched, first: Usage) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::unfold((container, None, Some(first)), async |(container, before, first)| {
        let now = if let Some(first) = first {
            first
        } else {
            sleep(INTERVAL).await;
            container.runtime.usage(&container.task).await.ok()?
        };
        let mut line = serde_json::to_vec(&container.show(before.as_ref(), &now)).ok()?;
        line.push(b'\n');
        Some((Ok(line.into()), (container, Some(now), None)))
    })
}

impl Watched {
    fn show(&self, before: Option<&Usage>, now: &Usage) -> Stats {
        let disks = now.disks.iter().flat_map(|disk| {
            [("read", disk.read), ("write", disk.written)].map(|(op, value)| BlockEntry {
                major: disk.major,
                minor: disk.minor,
                op: op.to_owned(),
                value,
            })
        });
        Stats {
            name: self.name.clone(),
            id: self.id.clone(),
            os_type: "linux".to_owned(),
            read: nano_time_text(now.time),
            // Go's zero time.
            preread: before.map_or("0001-01-01T00:00:00Z".to_owned(), |before| nano_time_text(before.time)),
            pids_stats: PidsStats { current: now.pids.current, limit: now.pids.limit.unwrap_or(u64::MAX) },
            blkio_stats: BlockStats { io_service_bytes_recursive: disks.collect() },
            cpu_stats: cpu(now),
            precpu_stats: before.map(cpu).unwrap_or_default(),
            memory_stats: MemoryStats {
                usage: now.memory.bytes,
                limit: now.memory.limit,
                stats: now.memory.parts.clone(),
            },
            networks: now.interfaces.iter().map(|(name, usage)| (name.clone(), interface(usage))).collect(),
        }
    }
}

fn cpu(usage: &Usage) -> CpuStats {
    let cpu = &usage.cpu;
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let [periods, throttled_periods] = cpu.periods;
    CpuStats {
        cpu_usage: CpuUsage {
            total_usage: nanos(cpu.total),
            usage_in_kernelmode: nanos(cpu.system),
            usage_in_usermode: nanos(cpu.user),
        },
        system_cpu_usage: nanos(cpu.node),
        online_cpus: cpu.online,
        throttling_data: Throttling { periods, throttled_periods, throttled_time: nanos(cpu.throttled) },
    }
}

fn interface(usage: &InterfaceUsage) -> InterfaceStats {
    let InterfaceUsage { received, sent } = usage;
    InterfaceStats {
        rx_bytes: received.bytes,
        rx_packets: received.packets,
        rx_errors: received.errors,
        rx_dropped: received.dropped,
        tx_bytes: sent.bytes,
        tx_packets: sent.packets,
        tx_errors: sent.errors,
        tx_dropped: sent.dropped,
    }
}
