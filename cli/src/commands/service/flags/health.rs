//! The health check flags: `--health-*` and `--no-healthcheck`.

use clap::Args;
use mesh_api::engine::container_spec::{ContainerSpec, Healthcheck};
use mesh_api::engine::service::ServiceSpec;
use mesh_api::label::HEALTH_HTTP;

use crate::error::CliError;
use crate::parse::units;

/// Flags for the health check of a container.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Health")]
pub struct HealthFlags {
    /// Shell command to run to check health. An empty value restores the image's health check
    #[arg(
        id = "health-cmd",
        long = "health-cmd",
        value_name = "COMMAND",
        conflicts_with = "health-http"
    )]
    command: Option<String>,
    /// Check health with an HTTP request to PORT/PATH, such as 80/healthz. Status codes 200 to 399 are healthy. An
    /// empty value restores the image's health check
    #[arg(id = "health-http", long = "health-http", value_name = "PORT/PATH")]
    http: Option<String>,
    /// Time between running the check (ns|us|ms|s|m|h) [default: the image's value, or 30s]
    #[arg(id = "health-interval", long = "health-interval", value_name = "DURATION", value_parser = units::duration)]
    interval: Option<i64>,
    /// Maximum time to allow one check to run (ns|us|ms|s|m|h) [default: the image's value, or 30s]
    #[arg(id = "health-timeout", long = "health-timeout", value_name = "DURATION", value_parser = units::duration)]
    timeout: Option<i64>,
    /// Consecutive failures needed to report unhealthy [default: the image's value, or 3]
    #[arg(id = "health-retries", long = "health-retries", value_name = "NUMBER")]
    retries: Option<i64>,
    /// Start period for the container to initialize, during which failed checks do not count (ns|us|ms|s|m|h) [default:
    /// the image's value, or 0s]
    #[arg(id = "health-start-period", long = "health-start-period", value_name = "DURATION", value_parser = units::duration)]
    start_period: Option<i64>,
    /// Time between running the check until it first passes (ns|us|ms|s|m|h) [default: the image's value, or 1s]
    #[arg(id = "health-start-interval", long = "health-start-interval", value_name = "DURATION", value_parser = units::duration)]
    start_interval: Option<i64>,
    /// Disable any container-specified HEALTHCHECK
    #[arg(id = "no-healthcheck", long = "no-healthcheck")]
    none: bool,
}

impl HealthFlags {
    /// Applies the flags that are set to the service spec. Fails if `--no-healthcheck` is combined with a `--health-*`
    /// flag.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        if self.none && self.is_given() {
            return Err(CliError::Usage(
                "--no-healthcheck conflicts with --health-* options".to_owned(),
            ));
        }
        let container = spec.task_template.container_spec.get_or_insert_default();
        if self.none {
            container.labels.remove(HEALTH_HTTP);
            container.healthcheck = Some(Healthcheck {
                test: vec!["NONE".to_owned()],
                ..Healthcheck::default()
            });
        } else if self.is_given() {
            self.apply_to_check(container);
        }
        Ok(())
    }

    fn is_given(&self) -> bool {
        let times = [
            self.interval,
            self.timeout,
            self.retries,
            self.start_period,
            self.start_interval,
        ];
        self.command.is_some() || self.http.is_some() || times.iter().any(Option::is_some)
    }

    fn apply_to_check(&self, container: &mut ContainerSpec) {
        let check = container.healthcheck.get_or_insert_default();
        if check.test.first().is_some_and(|word| word == "NONE") || self.http.is_some() {
            check.test.clear();
        }
        if let Some(line) = &self.command {
            container.labels.remove(HEALTH_HTTP);
            check.test = match line.as_str() {
                "" => Vec::new(),
                line => vec!["CMD-SHELL".to_owned(), line.to_owned()],
            };
        }
        match self.http.as_deref() {
            None => {}
            Some("") => drop(container.labels.remove(HEALTH_HTTP)),
            Some(request) => drop(
                container
                    .labels
                    .insert(HEALTH_HTTP.to_owned(), request.to_owned()),
            ),
        }
        for (field, value) in [
            (&mut check.interval, self.interval),
            (&mut check.timeout, self.timeout),
            (&mut check.retries, self.retries),
            (&mut check.start_period, self.start_period),
            (&mut check.start_interval, self.start_interval),
        ] {
            *field = value.unwrap_or(*field);
        }
    }
}

/// Formats the health check as one line for `inspect --pretty`. Returns `None` if the container uses the image's check.
pub fn summary(container: &ContainerSpec) -> Option<String> {
    let test = container
        .healthcheck
        .as_ref()
        .map_or(&[][..], |check| check.test.as_slice());
    let http = container
        .labels
        .get(HEALTH_HTTP)
        .map(|request| format!("HTTP {request}"));
    http.or_else(|| Some(test.join(" ")).filter(|line| !line.is_empty()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        flags: HealthFlags,
    }

    fn changed(known: ContainerSpec, words: &[&str]) -> Result<ContainerSpec, String> {
        let line = Line::try_parse_from([&["x"], words].concat()).map_err(|error| error.to_string())?;
        let mut spec = ServiceSpec::default();
        spec.task_template.container_spec = Some(known);
        line.flags.apply(&mut spec).map_err(|error| error.to_string())?;
        Ok(spec.task_template.container_spec.unwrap_or_default())
    }

    /// Applies the command-line flags in `words` to a container spec. The spec starts with `test` as its health check
    /// command and `label` as the value of `HEALTH_HTTP`. Returns the resulting command and label value.
    fn check_after(test: &[&str], label: Option<&str>, words: &[&str]) -> (Vec<String>, Option<String>) {
        let mut known = ContainerSpec::default();
        if !test.is_empty() {
            let test = test.iter().copied().map(str::to_owned).collect();
            known.healthcheck = Some(Healthcheck {
                test,
                interval: 7,
                ..Healthcheck::default()
            });
        }
        known
            .labels
            .extend(label.map(|label| (HEALTH_HTTP.to_owned(), label.to_owned())));
        let changed = changed(known, words).unwrap();
        let label = changed.labels.get(HEALTH_HTTP).cloned();
        (changed.healthcheck.unwrap_or_default().test, label)
    }

    fn test(words: &[&str]) -> (Vec<String>, Option<String>) {
        (words.iter().copied().map(str::to_owned).collect(), None)
    }

    #[test]
    fn health_check_is_unchanged_when_flags_are_omitted() {
        assert_eq!(
            changed(ContainerSpec::default(), &[]),
            Ok(ContainerSpec::default())
        );
        assert_eq!(check_after(&["CMD", "a"], None, &[]), test(&["CMD", "a"]));
    }

    #[test]
    fn setting_health_cmd_removes_http_health_check_and_vice_versa() {
        let http = |endpoint: &str| (Vec::new(), Some(endpoint.to_owned()));
        assert_eq!(
            check_after(&[], None, &["--health-cmd", "a b"]),
            test(&["CMD-SHELL", "a b"])
        );
        assert_eq!(
            check_after(&[], Some("80/"), &["--health-cmd", "a"]),
            test(&["CMD-SHELL", "a"])
        );
        assert_eq!(
            check_after(&["CMD", "a"], None, &["--health-http", "81/x"]),
            http("81/x")
        );
        assert_eq!(
            check_after(&[], Some("80/"), &["--health-http", "81/x"]),
            http("81/x")
        );
        assert_eq!(
            check_after(&[], Some("80/"), &["--health-retries", "5"]),
            http("80/")
        );
        assert_eq!(
            check_after(&[], Some("80/"), &["--no-healthcheck"]),
            test(&["NONE"])
        );
        assert_eq!(
            check_after(&["NONE"], None, &["--health-interval", "1s"]),
            test(&[])
        );
    }

    #[test]
    fn empty_health_flag_restores_image_health_check() {
        assert_eq!(check_after(&["CMD", "a"], None, &["--health-cmd", ""]), test(&[]));
        assert_eq!(check_after(&[], Some("80/"), &["--health-http", ""]), test(&[]));
    }

    #[test]
    fn health_check_durations_are_stored_as_nanoseconds() {
        let words = "--health-interval 1s --health-timeout 2ms --health-retries 4 --health-start-period 1m \
                     --health-start-interval 50ms";
        let words: Vec<_> = words.split_whitespace().collect();
        let check = changed(ContainerSpec::default(), &words)
            .unwrap()
            .healthcheck
            .unwrap();
        let expected = Healthcheck {
            test: Vec::new(),
            interval: 1_000_000_000,
            timeout: 2_000_000,
            retries: 4,
            start_period: 60_000_000_000,
            start_interval: 50_000_000,
        };
        assert_eq!(check, expected);
    }

    #[test]
    fn conflicting_or_invalid_health_check_flags_are_rejected() {
        let refused = |words: &[&str]| {
            changed(ContainerSpec::default(), words).expect_err("the flags should be rejected")
        };
        let error = refused(&["--no-healthcheck", "--health-retries", "1"]);
        assert!(
            error.contains("--no-healthcheck conflicts with --health-* options"),
            "{error}"
        );
        assert!(refused(&["--health-cmd", "a", "--health-http", "80"]).contains("cannot be used with"));
        assert!(refused(&["--health-interval", "soon"]).contains("invalid duration"));
    }
}
