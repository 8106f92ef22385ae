//! Waits for the certificates that the gateway orders.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use crate::support::gateway::curl;
use crate::support::harness::Lab;
use crate::support::pebble::Pebble;

pub const MINUTE: Duration = Duration::from_mins(1);

/// Waits until the certificate of `host` has `state` and an error that contains `error`.
#[track_caller]
pub fn wait_for(lab: &Lab, host: &str, state: &str, error: &str) -> Value {
    lab.wait_up_to(
        MINUTE,
        &format!("the certificate of {host} to be {state} {error}"),
        || {
            let all = lab.cluster("/mesh/v1/certificates");
            let found = all.as_array()?.iter().find(|it| it["Host"] == host)?;
            (found["State"] == state && found["Error"].as_str()?.contains(error)).then(|| found.clone())
        },
    )
}

/// Waits until all running nodes present the same certificate for `host`, which curl verifies with the file `root`.
#[track_caller]
pub fn served(lab: &Lab, host: &str, root: &str) -> String {
    lab.wait_converged();
    lab.wait(
        &format!("all nodes to present one certificate for {host}"),
        || {
            let chain = |node| {
                let ran = curl(
                    lab,
                    node,
                    &format!("https://{host}/"),
                    &["--cacert", root, "-o", "/dev/null", "-w", "%{certs}"],
                );
                (ran.code == 0 && ran.stdout.contains("BEGIN CERTIFICATE")).then_some(ran.stdout)
            };
            let mut chains = lab
                .running_nodes()
                .into_iter()
                .map(chain)
                .collect::<Option<BTreeSet<_>>>()?;
            chains.pop_first().filter(|_| chains.is_empty())
        },
    )
}

/// Waits until the order for `host` has succeeded, and returns the certificate that the nodes present.
#[track_caller]
pub fn issued(lab: &Lab, ca: &Pebble, host: &str) -> String {
    wait_for(lab, host, "valid", "");
    served(lab, &host.replace('*', "any"), &ca.path("issuer.pem"))
}
