//! Converts a stored image configuration into the form that tasks use.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_image::Healthcheck;
use mesh_model::spec::{HealthConfig, HealthTest};

use super::ImageConfig;
use crate::task::signal_number;

/// Converts an image configuration as Docker reads it. Docker validates the settings of a container but not those of
/// its image, so an unknown stop signal or type of health check counts as unset.
pub fn read(config: mesh_image::ImageConfig) -> ImageConfig {
    let volumes: BTreeSet<String> = config.volumes.iter().map(|path| absolute(path)).collect();
    ImageConfig {
        entrypoint: if config.entrypoint == [""] {
            Vec::new()
        } else {
            config.entrypoint
        },
        cmd: config.cmd,
        env: config.env,
        user: config.user,
        working_dir: config.working_dir,
        volumes: volumes.into_iter().collect(),
        exposed_ports: config.exposed_ports.into_iter().collect(),
        labels: config.labels,
        stop_signal: signal_number(&config.stop_signal),
        health: config.healthcheck.map_or_default(health),
    }
}

/// Resolves `path` against the container's root directory, without following links, like Go's `filepath.Clean`.
fn absolute(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            name => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}

fn health(check: Healthcheck) -> HealthConfig {
    let time = |nanoseconds| {
        Some(nanoseconds)
            .filter(|time| *time > 0)
            .map(Duration::from_nanos)
    };
    let mut words = check.test.into_iter();
    let test = match (words.next().as_deref(), words.len()) {
        (None | Some(""), _) => HealthTest::Inherit,
        (Some("CMD"), 1..) => HealthTest::Exec(words.collect()),
        (Some("CMD-SHELL"), 1) => HealthTest::Shell(words.collect()),
        (Some("CMD-SHELL"), 2..) => HealthTest::Exec(
            ["/bin/sh", "-c"]
                .map(str::to_owned)
                .into_iter()
                .chain(words)
                .collect(),
        ),
        _ => HealthTest::Disabled,
    };
    HealthConfig {
        test,
        interval: time(check.interval),
        timeout: time(check.timeout),
        start_period: time(check.start_period),
        start_interval: time(check.start_interval),
        retries: u32::try_from(check.retries).ok().filter(|retries| *retries > 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(test: &str, stop_signal: &str) -> mesh_image::ImageConfig {
        let test = test.split(' ').map(str::to_owned).collect();
        let check = Healthcheck {
            test,
            interval: 2_000_000_000,
            ..Healthcheck::default()
        };
        mesh_image::ImageConfig {
            stop_signal: stop_signal.to_owned(),
            healthcheck: Some(check),
            ..mesh_image::ImageConfig::default()
        }
    }

    #[test]
    fn health_check_and_stop_signal_are_read() {
        let read_one = |test, signal| read(config(test, signal));
        let image = read_one("CMD curl localhost", "SIGQUIT");
        assert_eq!(image.stop_signal, Some(3));
        assert_eq!(
            image.health.test,
            HealthTest::Exec(vec!["curl".to_owned(), "localhost".to_owned()])
        );
        assert_eq!(
            (image.health.interval, image.health.retries),
            (Some(Duration::from_secs(2)), None)
        );
        assert_eq!(
            read_one("CMD-SHELL true", "").health.test,
            HealthTest::Shell("true".to_owned())
        );
        assert_eq!(read_one("NONE", "").health.test, HealthTest::Disabled);
        let shell = ["/bin/sh", "-c", "a", "b"].map(str::to_owned).to_vec();
        assert_eq!(read_one("CMD-SHELL a b", "").health.test, HealthTest::Exec(shell));
    }

    #[test]
    fn unknown_health_check_and_stop_signal_are_ignored() {
        let image = read(config("HTTP 80", "SIGNOPE"));
        assert_eq!(image.health.test, HealthTest::Disabled);
        assert_eq!(image.stop_signal, None);
    }

    #[test]
    fn empty_entry_point_runs_command() {
        let stored = serde_json::from_str(r#"{"Entrypoint": [""], "Cmd": ["app"]}"#).unwrap();
        assert_eq!(read(stored).command_line(&[], &[]), ["app"]);
    }

    #[test]
    fn volume_paths_become_absolute_and_unique() {
        let paths = ["data", "/data/", "./data", "../data", "/a/../b//c", "[/data]"];
        let stored = mesh_image::ImageConfig {
            volumes: paths.map(str::to_owned).into(),
            ..config("", "")
        };
        assert_eq!(read(stored).volumes, ["/[/data]", "/b/c", "/data"]);
    }
}
