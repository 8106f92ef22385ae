//! Follows the canary analysis of the service `web`.

use std::time::Duration;

use serde_json::Value;

use crate::support::harness::Lab;

const ANALYSIS_TIMEOUT: Duration = Duration::from_mins(3);

/// Waits until the update of `web` has ended, and returns its status.
pub fn wait_ended(lab: &Lab) -> Value {
    lab.wait_up_to(ANALYSIS_TIMEOUT, "the update to end", || {
        let status = lab.cluster("/services/web")["UpdateStatus"].take();
        status["State"]
            .as_str()
            .is_some_and(|state| state.ends_with("completed"))
            .then_some(status)
    })
}

pub fn analysis(lab: &Lab) -> String {
    lab.cluster("/services/web")["UpdateStatus"]["CanaryAnalysis"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}
