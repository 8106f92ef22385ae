//! The flags for balancing by request.

use clap::Args;
use mesh_api::engine::service::ServiceSpec;
use mesh_api::label::{PROTOCOL, RETRY, TIMEOUT};

/// Flags for a service whose requests go through a proxy.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Requests")]
pub struct RequestFlags {
    /// Balance each request that other services send to these ports, such as 8080/http,9090/grpc. The list replaces the
    /// previous one
    #[arg(long, value_name = "PORT/PROTOCOL|off")]
    protocol: Vec<String>,
    /// Repeat a failed request once, even if a task may have processed it: all, none, or also those under paths such as
    /// /search,/shop.Cart/Get. By default, only idempotent requests are repeated. Requires --protocol or a route
    #[arg(long, value_name = "true|false|PATHS")]
    retry: Vec<String>,
    /// Fail a request whose response has not begun after this time (ms|s|m|h). Requires --protocol or a route
    #[arg(long, value_name = "DURATION|off")]
    request_timeout: Option<String>,
}

impl RequestFlags {
    /// Sets or removes the label of each flag that is present.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        for (key, values) in [
            (PROTOCOL, &*self.protocol),
            (RETRY, &*self.retry),
            (TIMEOUT, self.request_timeout.as_slice()),
        ] {
            match values {
                [] => {}
                // Without its label, a service has the default retries.
                [only] if key != RETRY && (only == "off" || only == "false") => drop(spec.labels.remove(key)),
                _ => drop(spec.labels.insert(key.to_owned(), values.join(","))),
            }
        }
    }
}
