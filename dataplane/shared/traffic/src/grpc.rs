//! The [status codes of gRPC](https://grpc.io/docs/guides/status-codes/).

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The name of each code, and the equivalent HTTP status (`google/rpc/code.proto`).
const CODES: [(&str, u16); 17] = [
    ("OK", 200),
    ("CANCELLED", 499),
    ("UNKNOWN", 500),
    ("INVALID_ARGUMENT", 400),
    ("DEADLINE_EXCEEDED", 504),
    ("NOT_FOUND", 404),
    ("ALREADY_EXISTS", 409),
    ("PERMISSION_DENIED", 403),
    ("RESOURCE_EXHAUSTED", 429),
    ("FAILED_PRECONDITION", 400),
    ("ABORTED", 409),
    ("OUT_OF_RANGE", 400),
    ("UNIMPLEMENTED", 501),
    ("INTERNAL", 500),
    ("UNAVAILABLE", 503),
    ("DATA_LOSS", 500),
    ("UNAUTHENTICATED", 401),
];

/// The status code of a gRPC call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct GrpcStatus(#[n(0)] pub u8);

impl GrpcStatus {
    pub const CANCELLED: Self = Self(1);
    pub const UNKNOWN: Self = Self(2);
    pub const DEADLINE_EXCEEDED: Self = Self(4);
    pub const PERMISSION_DENIED: Self = Self(7);
    pub const RESOURCE_EXHAUSTED: Self = Self(8);
    pub const UNIMPLEMENTED: Self = Self(12);
    pub const INTERNAL: Self = Self(13);
    pub const UNAVAILABLE: Self = Self(14);

    pub fn all() -> impl Iterator<Item = Self> {
        (0..).map(Self).take(CODES.len())
    }

    /// Replaces an undefined code with [`Self::UNKNOWN`], as gRPC's clients do.
    #[must_use]
    pub fn defined(self) -> Self {
        if usize::from(self.0) < CODES.len() {
            self
        } else {
            Self::UNKNOWN
        }
    }

    pub fn name(self) -> &'static str {
        CODES[usize::from(self.defined().0)].0
    }

    /// Returns the equivalent HTTP status. It is 5xx for the codes that OpenTelemetry counts as errors of the server.
    pub fn http(self) -> u16 {
        CODES[usize::from(self.defined().0)].1
    }
}
