//! Reports what is known about whether a program responds. The kernel accepts connections for a program that hangs.

use mesh_api::policy::{CheckStatus, ConnectionCheck};
use mesh_traffic::Counts;

use super::{finding, passed, unchecked};

/// Judges `service` by its `traffic` of the last minute, and by whether all its backends pass a health check. Missing
/// responses are only a note, because long polling and one-way protocols look the same.
pub fn judge(service: &str, traffic: &Counts, is_healthy: bool) -> ConnectionCheck {
    let has_waited = traffic.waiting > 0 || traffic.abandoned > 0 || traffic.unanswered > 0;
    if has_waited && traffic.received == 0 && traffic.response_count() == 0 {
        let detail =
            format!("{service} may hang: callers have waited, and got no response in the last minute");
        finding(
            CheckStatus::Note,
            "response",
            detail,
            format!("meshctl service logs {service}"),
        )
    } else if is_healthy {
        passed("response", "every backend passes its health check".to_owned())
    } else {
        unchecked(
            "response",
            format!("without a passing health check, mesh cannot tell whether {service} hangs"),
        )
    }
}

/// Returns the check for a `service` whose backend `task` gets connections although it is not ready.
pub fn last_resort(service: &str, task: &str) -> ConnectionCheck {
    let detail = format!("{task} is not ready, and gets connections only because no task of {service} is");
    finding(
        CheckStatus::Degraded,
        "response",
        detail,
        format!("meshctl service ps --no-trunc {service}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_ok_only_with_health_check() {
        let status = |traffic: &Counts| [true, false].map(|it| judge("db", traffic, it).status);
        let waiting = Counts {
            waiting: 1,
            ..Counts::default()
        };
        assert_eq!(status(&waiting), [CheckStatus::Note; 2]);
        for traffic in [
            Counts::default(),
            Counts {
                received: 1,
                ..waiting
            },
        ] {
            assert_eq!(status(&traffic), [CheckStatus::Ok, CheckStatus::NotChecked]);
        }
    }
}
