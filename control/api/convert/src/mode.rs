//! Converts service modes: replicated, global, replicated job and global job.

use mesh_api::engine::service::{Global, Replicated, ReplicatedJob, ServiceMode as WireMode};
use mesh_model::spec::ServiceMode;

use super::ConvertError;

/// Converts a service mode. The default is a replicated service with one replica. Fails if several modes are set or a
/// count is invalid.
pub fn mode(wire: Option<&WireMode>) -> Result<ServiceMode, ConvertError> {
    let Some(wire) = wire else {
        return Ok(ServiceMode::Replicated { replicas: 1 });
    };
    let WireMode {
        replicated,
        global,
        replicated_job,
        global_job,
    } = wire;
    match (replicated, global, replicated_job, global_job) {
        (None, None, None, None) => Ok(ServiceMode::Replicated { replicas: 1 }),
        (Some(wanted), None, None, None) => {
            let replicas = number("Replicated.Replicas", wanted.replicas.unwrap_or(1))?;
            Ok(ServiceMode::Replicated { replicas })
        }
        (None, Some(Global {}), None, None) => Ok(ServiceMode::Global),
        (None, None, Some(job), None) => parse_replicated_job(*job),
        (None, None, None, Some(Global {})) => Ok(ServiceMode::GlobalJob),
        _ => Err(ConvertError::field(
            "Mode",
            "only one of Replicated, Global, ReplicatedJob and GlobalJob can be set",
        )),
    }
}

fn parse_replicated_job(wire: ReplicatedJob) -> Result<ServiceMode, ConvertError> {
    const FIELD: &str = "ReplicatedJob.MaxConcurrent";
    let concurrency = wire.max_concurrent.unwrap_or(1);
    let max_concurrent = number(FIELD, concurrency)?;
    let total_completions = number(
        "ReplicatedJob.TotalCompletions",
        wire.total_completions.unwrap_or(concurrency),
    )?;
    if max_concurrent == 0 && total_completions > 0 {
        let reason = "must be at least 1, or the job could never complete";
        return Err(ConvertError::field(format!("Mode.{FIELD}"), reason));
    }
    Ok(ServiceMode::ReplicatedJob {
        max_concurrent,
        total_completions,
    })
}

fn number(field: &str, wanted: u64) -> Result<u32, ConvertError> {
    u32::try_from(wanted).map_err(|_| {
        ConvertError::field(
            format!("Mode.{field}"),
            format!("{wanted} exceeds the maximum of {}", u32::MAX),
        )
    })
}

/// Converts a service mode to its API representation.
pub fn show(mode: ServiceMode) -> WireMode {
    let unset = WireMode::default();
    match mode {
        ServiceMode::Replicated { replicas } => WireMode {
            replicated: Some(Replicated {
                replicas: Some(u64::from(replicas)),
            }),
            ..unset
        },
        ServiceMode::Global => WireMode {
            global: Some(Global {}),
            ..unset
        },
        ServiceMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        } => {
            let job = ReplicatedJob {
                max_concurrent: Some(u64::from(max_concurrent)),
                total_completions: Some(u64::from(total_completions)),
            };
            WireMode {
                replicated_job: Some(job),
                ..unset
            }
        }
        ServiceMode::GlobalJob => WireMode {
            global_job: Some(Global {}),
            ..unset
        },
    }
}

/// Returns the name of the mode, as used by the `mode` filter.
pub fn filter_name(mode: ServiceMode) -> &'static str {
    match mode {
        ServiceMode::Replicated { .. } => "replicated",
        ServiceMode::Global => "global",
        ServiceMode::ReplicatedJob { .. } => "replicated-job",
        ServiceMode::GlobalJob => "global-job",
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn parse_mode(text: &str) -> Result<ServiceMode, String> {
        let wire: WireMode = decode(text.as_bytes()).unwrap();
        mode(Some(&wire)).map_err(|error| error.to_string())
    }

    #[test]
    fn omitted_mode_fields_use_docker_defaults() {
        let job = |max_concurrent, total_completions| ServiceMode::ReplicatedJob {
            max_concurrent,
            total_completions,
        };
        assert_eq!(mode(None).unwrap(), ServiceMode::Replicated { replicas: 1 });
        for (text, wanted) in [
            ("{}", ServiceMode::Replicated { replicas: 1 }),
            (r#"{"Replicated":{}}"#, ServiceMode::Replicated { replicas: 1 }),
            (
                r#"{"Replicated":{"Replicas":0}}"#,
                ServiceMode::Replicated { replicas: 0 },
            ),
            (r#"{"ReplicatedJob":{}}"#, job(1, 1)),
            (r#"{"ReplicatedJob":{"MaxConcurrent":3}}"#, job(3, 3)),
            (r#"{"ReplicatedJob":{"TotalCompletions":9}}"#, job(1, 9)),
            (
                r#"{"ReplicatedJob":{"MaxConcurrent":0,"TotalCompletions":0}}"#,
                job(0, 0),
            ),
        ] {
            assert_eq!(parse_mode(text), Ok(wanted), "{text}");
        }
    }

    #[test]
    fn service_modes_round_trip() {
        for given in [
            ServiceMode::Replicated { replicas: 0 },
            ServiceMode::Replicated { replicas: 7 },
            ServiceMode::Global,
            ServiceMode::ReplicatedJob {
                max_concurrent: 2,
                total_completions: 10,
            },
            ServiceMode::GlobalJob,
        ] {
            let text = serde_json::to_string(&show(given)).unwrap();
            assert_eq!(parse_mode(&text), Ok(given), "{text}");
        }
    }

    #[test]
    fn error_for_invalid_service_mode_contains_field_name() {
        for (text, reason) in [
            (
                r#"{"Replicated":{},"Global":{}}"#,
                "invalid value for Mode: only one of",
            ),
            (
                r#"{"Replicated":{},"GlobalJob":{}}"#,
                "invalid value for Mode: only one of",
            ),
            (
                r#"{"Replicated":{"Replicas":4294967296}}"#,
                "invalid value for Mode.Replicated.Replicas: 4294967296 exceeds the maximum of 4294967295",
            ),
            (
                r#"{"ReplicatedJob":{"TotalCompletions":4294967296}}"#,
                "invalid value for Mode.ReplicatedJob.TotalCompletions: 4294967296 exceeds",
            ),
            (
                r#"{"ReplicatedJob":{"MaxConcurrent":0,"TotalCompletions":1}}"#,
                "invalid value for Mode.ReplicatedJob.MaxConcurrent: must be at least 1",
            ),
        ] {
            let message = parse_mode(text).expect_err(text);
            assert!(message.starts_with(reason), "{text}: {message}");
        }
    }
}
