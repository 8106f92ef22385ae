//! Validation of health check settings.

use std::time::Duration;

use mesh_model::spec::{HealthConfig, HealthTest};
use mesh_model::text::excerpt;

use super::{Checked, duration, require, string_list, text};

/// Smallest health check interval, timeout or start period. Docker has the same minimum.
const TIME_MIN: Duration = Duration::from_millis(1);

/// Maximum value of a health check's `retries`.
const RETRIES_MAX: u32 = 1_000_000;

pub(super) fn check(health: &HealthConfig) -> Checked {
    test(&health.test)?;
    for (time, field) in [
        (health.interval, "health interval"),
        (health.timeout, "health timeout"),
        (health.start_period, "health start period"),
        (health.start_interval, "health start interval"),
    ] {
        let Some(time) = time else { continue };
        require(time >= TIME_MIN, field, "cannot be less than 1ms")?;
        duration(time, field)?;
    }
    let retries = health
        .retries
        .is_none_or(|retries| (1..=RETRIES_MAX).contains(&retries));
    require(
        retries,
        "health retries",
        format!("must be between 1 and {RETRIES_MAX}"),
    )
}

fn test(test: &HealthTest) -> Checked {
    match test {
        HealthTest::Inherit | HealthTest::Disabled => Ok(()),
        HealthTest::Exec(line) => {
            string_list(line, "health command")?;
            let named = line.first().is_some_and(|program| !program.is_empty());
            require(named, "health command", "must start with the program to run")
        }
        HealthTest::Shell(line) => {
            text(line, "health command")?;
            require(!line.trim().is_empty(), "health command", "must not be empty")
        }
        HealthTest::Http { port: _, path } => {
            text(path, "health path")?;
            let plain = path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
            require(
                plain,
                "health path",
                format!(
                    "{:?} must start with / and contain only printable ASCII without spaces",
                    excerpt(path)
                ),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::port::Port;

    use super::*;

    fn refusal(change: impl FnOnce(&mut HealthConfig)) -> Option<String> {
        let mut health = HealthConfig::default();
        change(&mut health);
        check(&health).err().map(|refusal| refusal.to_string())
    }

    fn http(path: &str) -> HealthTest {
        HealthTest::Http {
            port: Port::new(80).unwrap(),
            path: path.to_owned(),
        }
    }

    #[test]
    fn error_for_invalid_health_check_includes_the_field_name() {
        let micro = Some(Duration::from_micros(999));
        for (refused, field) in [
            (refusal(|health| health.interval = micro), "health interval"),
            (
                refusal(|health| health.timeout = Some(Duration::ZERO)),
                "health timeout",
            ),
            (
                refusal(|health| health.start_period = Some(Duration::MAX)),
                "health start period",
            ),
            (
                refusal(|health| health.start_interval = micro),
                "health start interval",
            ),
            (refusal(|health| health.retries = Some(0)), "health retries"),
            (
                refusal(|health| health.test = HealthTest::Exec(vec![])),
                "health command",
            ),
            (
                refusal(|health| health.test = HealthTest::Exec(vec!["a".into(), "\0".into()])),
                "health command",
            ),
            (
                refusal(|health| health.test = HealthTest::Shell(" ".into())),
                "health command",
            ),
            (refusal(|health| health.test = http("healthz")), "health path"),
            (refusal(|health| health.test = http("/a b")), "health path"),
            (
                refusal(|health| health.test = http("/a\r\nHost: b")),
                "health path",
            ),
        ] {
            let refused = refused.expect(field);
            assert!(refused.contains(field), "{refused}");
        }
    }

    #[test]
    fn valid_health_settings_are_accepted() {
        let least = Some(Duration::from_millis(1));
        for error in [
            refusal(|health| health.test = HealthTest::Disabled),
            refusal(|health| health.test = http("/healthz?deep=1#x")),
            refusal(|health| health.test = HealthTest::Shell("curl -f localhost || exit 1".into())),
            refusal(|health| (health.interval, health.start_interval) = (least, least)),
        ] {
            assert_eq!(error, None);
        }
    }
}
