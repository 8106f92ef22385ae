//! `GET /containers/ID/stats` and `GET /containers/ID/top`. Resource usage is sampled only while a client is reading
//! it.

use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json as JsonResponse};
use futures_util::stream;
use mesh_api::engine::stats::{
    BlockEntry, BlockStats, CpuStats, CpuUsage, InterfaceStats, MemoryStats, PidsStats, Stats, Throttling,
};
use mesh_convert::nano_time_text;
use mesh_node_service::wire::expect_message;
use mesh_rpc::envelope::open;
use mesh_rpc::proto::{TopRequest, UsageSample};
use mesh_runtime::usage::{InterfaceUsage, Usage};
use tokio_stream::StreamExt;

use crate::cluster::target::{Target, document};
use crate::error::ApiError;
use crate::http::extract::Params;
use crate::http::response::{self, line};

/// Maximum size of an encoded resource usage sample, in bytes. The limit is low because the sending node is not
/// trusted, and a sample can grow considerably when it is converted to JSON.
const SAMPLE_MAX: usize = 64 << 10;

/// Default options for `ps`.
const PS_OPTIONS: &str = "-ef";

/// Handles `GET /containers/ID/top`.
pub async fn top(Extension(mut target): Extension<Target>, params: Params) -> Result<Response, ApiError> {
    let options = Some(params.text("ps_args"))
        .filter(|options| !options.is_empty())
        .unwrap_or(PS_OPTIONS);
    Ok(document(
        target
            .node
            .top(TopRequest {
                container: target.name,
                options: options.to_owned(),
            })
            .await?,
    ))
}

/// Handles `GET /containers/ID/stats`. Streams one sample per second until the container stops.
///
/// With `stream=0`, waits for two samples and returns the second, so that the client can compute CPU usage. If
/// `one-shot` is also set, returns the first sample.
pub async fn of_container(
    Extension(target): Extension<Target>,
    params: Params,
) -> Result<Response, ApiError> {
    let request = target.request();
    let mut samples = target
        .node
        .max_decoding_message_size(SAMPLE_MAX)
        .stats(request)
        .await?
        .into_inner();
    let mut previous = None;
    let mut convert = move |sample: UsageSample| {
        let usage = open("the resource usage", sample.usage.as_ref())?;
        let stats = show(sample, previous.as_ref(), &usage);
        previous = Some(usage);
        Ok::<_, ApiError>(stats)
    };
    let first = convert(expect_message(&mut samples).await?)?;
    if params.text("stream").is_empty() || params.flag("stream") {
        let all = stream::iter([first]).chain(samples.map_while(move |sample| convert(sample.ok()?).ok()));
        return Ok(response::json(Body::from_stream(
            all.map(|stats| Ok::<_, ApiError>(line(&stats))),
        )));
    }
    let stats = if params.flag("one-shot") {
        first
    } else {
        convert(expect_message(&mut samples).await?)?
    };
    Ok(JsonResponse(stats).into_response())
}

fn show(sample: UsageSample, before: Option<&Usage>, now: &Usage) -> Stats {
    let disks = now.disks.iter().flat_map(|disk| {
        [("read", disk.read), ("write", disk.written)].map(|(op, value)| BlockEntry {
            major: disk.major,
            minor: disk.minor,
            op: op.to_owned(),
            value,
        })
    });
    Stats {
        name: format!("/{}", sample.container_name),
        id: sample.container_id,
        os_type: "linux".to_owned(),
        read: nano_time_text(now.time),
        // If there is no previous sample, use the zero value of Go's `time.Time` as its timestamp.
        preread: before.map_or("0001-01-01T00:00:00Z".to_owned(), |before| {
            nano_time_text(before.time)
        }),
        pids_stats: PidsStats {
            current: now.pids.current,
            limit: now.pids.limit.unwrap_or(u64::MAX),
        },
        blkio_stats: BlockStats {
            io_service_bytes_recursive: disks.collect(),
        },
        cpu_stats: cpu(now),
        precpu_stats: before.map_or_default(cpu),
        memory_stats: MemoryStats {
            usage: now.memory.bytes,
            limit: now.memory.limit,
            stats: now.memory.parts.clone(),
        },
        networks: now
            .interfaces
            .iter()
            .map(|(name, usage)| (name.clone(), interface(usage)))
            .collect(),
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
        throttling_data: Throttling {
            periods,
            throttled_periods,
            throttled_time: nanos(cpu.throttled),
        },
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
