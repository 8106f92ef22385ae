//! Converts health checks.
//!
//! Docker's API has no HTTP health check, so the container label [`HEALTH_HTTP`] configures one. Every client and
//! Compose file can set a label.

use std::time::Duration;

use mesh_api::engine::Map;
use mesh_api::engine::container_spec::{ContainerSpec as WireContainer, Healthcheck};
use mesh_api::label::{ContainerValues, HEALTH_HTTP};
use mesh_model::spec::{ContainerSpec, HealthConfig, HealthTest};
use mesh_runtime::health::{HealthCheck, Probe};

use super::ConvertError;
use super::{duration_from_nanos, nanos, reject_nul};

const FIELD: &str = "TaskTemplate.ContainerSpec.Healthcheck";

/// Docker's minimum for a nonzero health check duration.
const DURATION_MIN: Duration = Duration::from_millis(1);

/// Returns the container's health check. The label [`HEALTH_HTTP`] becomes an HTTP health check.
///
/// Fails if a setting is invalid, or if both `Test` and that label are set.
pub fn read(wire: &WireContainer, labels: &ContainerValues) -> Result<HealthConfig, ConvertError> {
    let none = Healthcheck::default();
    let given = wire.healthcheck.as_ref().unwrap_or(&none);
    let test = match labels.health_http.clone() {
        Some(_) if !given.test.is_empty() => {
            let reason =
                format!("the label {HEALTH_HTTP} also defines a health check; remove one of the two");
            return Err(ConvertError::field(format!("{FIELD}.Test"), reason));
        }
        Some((port, path)) => HealthTest::Http { port, path },
        None => test(&given.test)?,
    };
    Ok(HealthConfig {
        test,
        interval: time("Interval", given.interval)?,
        timeout: time("Timeout", given.timeout)?,
        start_period: time("StartPeriod", given.start_period)?,
        start_interval: time("StartInterval", given.start_interval)?,
        retries: retries(given.retries)?,
    })
}

fn test(words: &[String]) -> Result<HealthTest, ConvertError> {
    let field = || format!("{FIELD}.Test");
    for (at, word) in words.iter().enumerate() {
        reject_nul(&format!("{FIELD}.Test[{at}]"), word)?;
    }
    let refuse = |reason: String| Err(ConvertError::field(field(), reason));
    let Some((kind, rest)) = words.split_first() else {
        return Ok(HealthTest::Inherit);
    };
    match (kind.as_str(), rest) {
        ("NONE", []) => Ok(HealthTest::Disabled),
        ("NONE", _) => refuse("NONE takes no arguments".to_owned()),
        ("CMD", [program, ..]) if !program.is_empty() => Ok(HealthTest::Exec(rest.to_vec())),
        ("CMD", _) => refuse("CMD requires a program to run".to_owned()),
        ("CMD-SHELL", [line]) if !line.trim().is_empty() => Ok(HealthTest::Shell(line.clone())),
        // As in Docker, further words become the shell's `$0`, `$1` and so on.
        ("CMD-SHELL", [_, _, ..]) => Ok(HealthTest::Exec(
            [&["/bin/sh".to_owned(), "-c".to_owned()], rest].concat(),
        )),
        ("CMD-SHELL", _) => refuse("CMD-SHELL requires a command".to_owned()),
        _ => refuse(format!(
            "{kind:?}: expected NONE, CMD or CMD-SHELL (for an HTTP health check, set the container label \
             {HEALTH_HTTP}=PORT/PATH)"
        )),
    }
}

/// Converts a duration in nanoseconds, where zero means unset. Fails if it is negative or a nonzero value below 1 ms.
fn time(name: &str, nanos: i64) -> Result<Option<Duration>, ConvertError> {
    let field = format!("{FIELD}.{name}");
    let time = duration_from_nanos(&field, nanos)?;
    if !time.is_zero() && time < DURATION_MIN {
        return Err(ConvertError::field(
            field,
            format!("cannot be less than 1ms (got {nanos} ns)"),
        ));
    }
    Ok(Some(time).filter(|time| !time.is_zero()))
}

/// Converts the retry count, where zero means unset. Fails if it is negative or too large.
fn retries(count: i64) -> Result<Option<u32>, ConvertError> {
    let invalid = |reason: &str| ConvertError::field(format!("{FIELD}.Retries"), format!("{count} {reason}"));
    if count < 0 {
        return Err(invalid("cannot be negative"));
    }
    let count = u32::try_from(count).map_err(|_| invalid("is too large"))?;
    Ok(Some(count).filter(|count| *count > 0))
}

/// Converts a health check to its API representation, or `None` if no field is set. The port and path of an HTTP check
/// are not included, because [`show_labels`] reports them as a label.
pub fn show(health: &HealthConfig) -> Option<Healthcheck> {
    let time = |time: Option<Duration>| time.map_or(0, nanos);
    let shown = Healthcheck {
        test: match &health.test {
            HealthTest::Inherit | HealthTest::Http { .. } => Vec::new(),
            HealthTest::Disabled => vec!["NONE".to_owned()],
            HealthTest::Exec(line) => [&["CMD".to_owned()], line.as_slice()].concat(),
            HealthTest::Shell(line) => vec!["CMD-SHELL".to_owned(), line.clone()],
        },
        interval: time(health.interval),
        timeout: time(health.timeout),
        start_period: time(health.start_period),
        start_interval: time(health.start_interval),
        retries: health.retries.map_or(0, i64::from),
    };
    Some(shown).filter(|shown| *shown != Healthcheck::default())
}

/// Converts a container's effective health check, with defaults applied, to its API representation. Returns `None` for
/// an HTTP check.
pub fn show_check(check: &HealthCheck) -> Option<Healthcheck> {
    let test = match &check.probe {
        Probe::Exec(line) => HealthTest::Exec(line.clone()),
        Probe::Shell(line) => HealthTest::Shell(line.clone()),
        Probe::Http { .. } => return None,
    };
    show(&HealthConfig {
        test,
        interval: Some(check.interval),
        timeout: Some(check.timeout),
        start_period: Some(check.start_period),
        start_interval: Some(check.start_interval),
        retries: Some(check.retries),
    })
}

/// Returns the container's labels for the API, including [`HEALTH_HTTP`] if it has an HTTP health check.
pub fn show_labels(container: &ContainerSpec) -> Map {
    let mut labels = container.user_labels();
    if let HealthTest::Http { port, path } = &container.health.test {
        labels.insert(HEALTH_HTTP.to_owned(), format!("{port}{path}"));
    }
    labels
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;
    use mesh_model::port::Port;

    use super::*;
    use crate::container;

    /// Returns a container spec with the given labels and the health check `check`, which is JSON.
    fn wire(check: &str, labels: &[(&str, &str)]) -> WireContainer {
        let body = format!(r#"{{"Image":"mesh/whoami:1","Healthcheck":{check}}}"#);
        let mut wire: WireContainer = decode(body.as_bytes()).unwrap();
        wire.labels = labels
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        wire
    }

    fn http(path: &str) -> HealthTest {
        HealthTest::Http {
            port: Port::new(80).unwrap(),
            path: path.to_owned(),
        }
    }

    #[test]
    fn health_checks_round_trip() {
        let label = HEALTH_HTTP;
        for (check, labels, test) in [
            ("null", vec![], HealthTest::Inherit),
            (r#"{"Test":["NONE"]}"#, vec![], HealthTest::Disabled),
            (
                r#"{"Test":["CMD","curl","-f","a b"]}"#,
                vec![],
                HealthTest::Exec(vec!["curl".into(), "-f".into(), "a b".into()]),
            ),
            (
                r#"{"Test":["CMD-SHELL","a || exit 1"]}"#,
                vec![],
                HealthTest::Shell("a || exit 1".into()),
            ),
            (
                "null",
                vec![(label, "80/healthz?a=b"), ("c", "d")],
                http("/healthz?a=b"),
            ),
            (r#"{"Interval":5000000}"#, vec![(label, "80/")], http("/")),
        ] {
            let wire = wire(check, &labels);
            let spec = container::container(&wire).unwrap();
            assert_eq!(spec.health.test, test, "{check}");
            assert!(!spec.labels.contains_key(label));
            let shown = container::show(&spec);
            assert_eq!(
                (&shown.healthcheck, &shown.labels),
                (&wire.healthcheck, &wire.labels),
                "{check}"
            );
        }
        let spec = container::container(&wire("null", &[(label, "80")])).unwrap();
        assert_eq!(spec.health.test, http("/"), "the path should default to /");
    }

    #[test]
    fn zero_health_settings_are_treated_as_unset() {
        let check = r#"{"Interval":1000000,"Timeout":2000000000,"StartPeriod":0,"Retries":4,"startinterval":5000000}"#;
        let health = container::container(&wire(check, &[])).unwrap().health;
        assert_eq!(
            health,
            HealthConfig {
                test: HealthTest::Inherit,
                interval: Some(Duration::from_millis(1)),
                timeout: Some(Duration::from_secs(2)),
                start_period: None,
                start_interval: Some(Duration::from_millis(5)),
                retries: Some(4),
            }
        );
        assert_eq!(
            container::container(&wire("{}", &[])).unwrap().health,
            HealthConfig::default()
        );
    }

    #[test]
    fn invalid_health_setting_error_includes_field_name() {
        let label = HEALTH_HTTP;
        for (check, labels, field) in [
            (r#"{"Interval":999999}"#, vec![], "Healthcheck.Interval"),
            (r#"{"Timeout":-1}"#, vec![], "Healthcheck.Timeout"),
            (r#"{"StartPeriod":1}"#, vec![], "Healthcheck.StartPeriod"),
            (r#"{"StartInterval":1}"#, vec![], "Healthcheck.StartInterval"),
            (r#"{"Retries":-1}"#, vec![], "Healthcheck.Retries"),
            (r#"{"Retries":4294967296}"#, vec![], "Healthcheck.Retries"),
            (r#"{"Test":["HTTP","80/"]}"#, vec![], "Healthcheck.Test"),
            (r#"{"Test":["CMD"]}"#, vec![], "Healthcheck.Test"),
            (r#"{"Test":["CMD-SHELL"]}"#, vec![], "Healthcheck.Test"),
            (r#"{"Test":["CMD","a\u0000"]}"#, vec![], "Healthcheck.Test[1]"),
            (r#"{"Test":["NONE"]}"#, vec![(label, "80")], "Healthcheck.Test"),
            ("null", vec![(label, "/healthz")], "Labels[mesh.health-http]"),
            ("null", vec![(label, "0/")], "Labels[mesh.health-http]"),
            ("null", vec![(label, "80/a b")], "Labels[mesh.health-http]"),
            ("null", vec![(label, "")], "Labels[mesh.health-http]"),
        ] {
            let error = container::container(&wire(check, &labels))
                .expect_err(check)
                .to_string();
            let expected = format!("invalid value for TaskTemplate.ContainerSpec.{field}: ");
            assert!(error.starts_with(&expected), "{check} {labels:?}: {error}");
        }
    }
}
