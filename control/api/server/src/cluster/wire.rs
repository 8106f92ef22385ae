//! Conversions between the protobuf messages of the `Node` gRPC service and the types that the API handlers use.

use futures_util::stream::BoxStream;
use mesh_api::mesh::Flow;
use mesh_core::time::Timestamp;
use mesh_rpc::proto;
use mesh_runtime::logs::{LogRecord, OutputStream};
use tonic::Status;

/// The response header that marks a container's output as coming from a TTY. Docker clients expect such output as raw
/// bytes, without stdout and stderr frame headers.
pub const TERMINAL: &str = "mesh-terminal";

pub fn output_stream(stderr: bool) -> OutputStream {
    if stderr { OutputStream::Stderr } else { OutputStream::Stdout }
}

/// Maximum size of the text in one message of a log, in bytes.
pub const LOG_TEXT_MAX: usize = 128 << 10;

/// Converts a record to messages. Only a long line from a terminal on the Docker runtime needs more than one.
pub fn encode_log(LogRecord { time, stream, text }: LogRecord) -> Vec<proto::LogRecord> {
    let stderr = stream == OutputStream::Stderr;
    text.chunks(LOG_TEXT_MAX)
        .map(|text| proto::LogRecord { time: time.0, stderr, text: text.into() })
        .collect()
}

pub fn decode_log(proto::LogRecord { time, stderr, text }: proto::LogRecord) -> LogRecord {
    LogRecord { time: Timestamp(time), stream: output_stream(stderr), text: text.into() }
}

/// Defines `encode_flow` and `decode_flow`, which convert a network flow between its API type and its protobuf message.
/// The macro takes the list of fields to copy. Omitting a field is a compile error.
macro_rules! flow_conversions {
    ($($field:ident)*) => {
        pub fn encode_flow(flow: Flow) -> proto::Flow {
            proto::Flow { $($field: flow.$field),* }
        }

        pub fn decode_flow(flow: proto::Flow) -> Flow {
            Flow { $($field: flow.$field,)* node: String::new() }
        }
    };
}

flow_conversions! {
    time event state idle reason sent received handshake kind protocol vni client frontend backend endpoint task
    service ingress_node warning label caller caller_task method path status grpc_status duration retries
    rtt retransmissions
}

/// The messages of a streaming gRPC response.
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;
