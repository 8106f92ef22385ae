//! Applies Dockerfile instructions to an image configuration, for `docker import --change`.

use jiff::SignedDuration;

use crate::config::{Healthcheck, ImageConfig};
use crate::error::{ChangeError, ImageError};

/// Applies one instruction, such as `CMD ["/bin/app"]`. Fails if it is unsupported or malformed.
pub fn apply(config: &mut ImageConfig, change: &str) -> Result<(), ImageError> {
    let refuse = |reason| ImageError::Change {
        text: change.chars().take(256).collect(),
        reason,
    };
    let (instruction, rest) = change
        .trim()
        .split_once(char::is_whitespace)
        .unwrap_or((change.trim(), ""));
    let rest = rest.trim();
    if rest.is_empty() {
        return Err(refuse(ChangeError::Incomplete));
    }
    match instruction.to_ascii_uppercase().as_str() {
        "CMD" => config.cmd = command(rest),
        "ENTRYPOINT" => {
            config.entrypoint = command(rest);
            // Clear `CMD`, because it holds arguments for the previous entrypoint.
            config.cmd.clear();
        }
        "ENV" => {
            for (key, value) in pairs(rest).map_err(refuse)? {
                config.env.retain(|entry| entry.split('=').next() != Some(&key));
                config.env.push(format!("{key}={value}"));
            }
        }
        "LABEL" => config.labels.extend(pairs(rest).map_err(refuse)?),
        "EXPOSE" => {
            for port in rest.split_whitespace() {
                config.exposed_ports.insert(exposed(port).map_err(refuse)?);
            }
        }
        "VOLUME" => {
            let paths =
                json_words(rest).unwrap_or_else(|| rest.split_whitespace().map(str::to_owned).collect());
            config.volumes.extend(paths);
        }
        "USER" => rest.clone_into(&mut config.user),
        "WORKDIR" if rest.starts_with('/') => rest.clone_into(&mut config.working_dir),
        "WORKDIR" => config.working_dir = format!("{}/{rest}", config.working_dir.trim_end_matches('/')),
        "STOPSIGNAL" => rest.clone_into(&mut config.stop_signal),
        "HEALTHCHECK" => config.healthcheck = Some(healthcheck(rest).map_err(refuse)?),
        _ => return Err(refuse(ChangeError::UnknownInstruction)),
    }
    Ok(())
}

/// Parses a command in exec form, such as `["program", "argument"]`, or in shell form.
fn command(text: &str) -> Vec<String> {
    json_words(text).unwrap_or_else(|| ["/bin/sh", "-c", text].map(str::to_owned).to_vec())
}

fn json_words(text: &str) -> Option<Vec<String>> {
    serde_json::from_str(text).ok()
}

/// Parses `KEY=value KEY="another value"` or the legacy form `KEY value`.
fn pairs(text: &str) -> Result<Vec<(String, String)>, ChangeError> {
    let words = shlex::split(text).ok_or(ChangeError::UnterminatedQuote)?;
    let pair = |word: &str| {
        word.split_once('=')
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
    };
    let pairs = match words.first().and_then(|first| pair(first)) {
        Some(_) => words.iter().map(|word| pair(word)).collect::<Option<Vec<_>>>(),
        None => text
            .split_once(char::is_whitespace)
            .map(|(key, value)| vec![(key.to_owned(), value.trim().to_owned())]),
    };
    let named = pairs.filter(|pairs| pairs.iter().all(|(key, _)| !key.is_empty()));
    named.ok_or(ChangeError::Expected("KEY=value"))
}

/// Parses an `EXPOSE` argument into `PORT/PROTOCOL`. The protocol defaults to `tcp`.
fn exposed(text: &str) -> Result<String, ChangeError> {
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let port_is_good = port.parse::<u16>().is_ok_and(|port| port > 0);
    if port_is_good && matches!(protocol, "tcp" | "udp" | "sctp") {
        return Ok(format!("{port}/{protocol}"));
    }
    Err(ChangeError::Port {
        text: text.to_owned(),
    })
}

/// Parses the arguments of `HEALTHCHECK`, such as `NONE` or `--interval=30s CMD curl -f http://localhost/`.
fn healthcheck(text: &str) -> Result<Healthcheck, ChangeError> {
    let mut check = Healthcheck::default();
    let mut rest = text;
    while rest.starts_with("--") {
        let (option, after) = rest
            .split_once(char::is_whitespace)
            .ok_or(ChangeError::Expected("CMD or NONE"))?;
        let (name, value) = option.split_once('=').ok_or_else(|| ChangeError::NoValue {
            option: option.to_owned(),
        })?;
        let time = || {
            nanoseconds(value).ok_or_else(|| ChangeError::Duration {
                text: value.to_owned(),
            })
        };
        match name {
            "--interval" => check.interval = time()?,
            "--timeout" => check.timeout = time()?,
            "--start-period" => check.start_period = time()?,
            "--start-interval" => check.start_interval = time()?,
            "--retries" => {
                check.retries = value.parse().map_err(|_| ChangeError::Number {
                    text: value.to_owned(),
                })?;
            }
            _ => {
                return Err(ChangeError::UnknownOption {
                    option: name.to_owned(),
                });
            }
        }
        rest = after.trim_start();
    }
    let (kind, line) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    check.test = match (kind.to_ascii_uppercase().as_str(), line.trim()) {
        ("NONE", "") => vec!["NONE".to_owned()],
        ("CMD", line) if !line.is_empty() => match json_words(line) {
            Some(words) => std::iter::once("CMD".to_owned()).chain(words).collect(),
            None => vec!["CMD-SHELL".to_owned(), line.to_owned()],
        },
        _ => return Err(ChangeError::Expected("NONE, or CMD followed by a command")),
    };
    Ok(check)
}

fn nanoseconds(text: &str) -> Option<u64> {
    text.parse::<SignedDuration>().ok()?.as_nanos().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(changes: &[&str]) -> ImageConfig {
        let mut config = ImageConfig::default();
        changes
            .iter()
            .try_for_each(|change| apply(&mut config, change))
            .unwrap();
        config
    }

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn dockerfile_instructions_are_applied_to_image_config() {
        let config = changed(&[
            r#"ENTRYPOINT ["/bin/app"]"#,
            "CMD serve --all",
            "ENV A=1 B='two words'",
            "env A 3 4",
            "EXPOSE 80 53/udp",
            r#"LABEL vendor="some one""#,
            "USER www",
            "VOLUME /data /logs",
            "WORKDIR /srv",
            "WORKDIR app",
            "STOPSIGNAL SIGQUIT",
        ]);
        assert_eq!(config.entrypoint, ["/bin/app"]);
        assert_eq!(config.cmd, ["/bin/sh", "-c", "serve --all"]);
        assert_eq!(config.env, ["B=two words", "A=3 4"]);
        assert_eq!(
            config.exposed_ports.into_iter().collect::<Vec<_>>(),
            ["53/udp", "80/tcp"]
        );
        assert_eq!(config.labels["vendor"], "some one");
        assert_eq!(
            (config.user.as_str(), config.working_dir.as_str()),
            ("www", "/srv/app")
        );
        assert_eq!(config.volumes.into_iter().collect::<Vec<_>>(), ["/data", "/logs"]);
        assert_eq!(config.stop_signal, "SIGQUIT");
    }

    #[test]
    fn options_and_command_of_healthcheck_instruction_are_parsed() {
        let check = |text| changed(&[text]).healthcheck.unwrap();
        let shell = check("HEALTHCHECK --interval=1m30s --retries=2 CMD test -e /ready");
        assert_eq!((shell.interval, shell.retries), (90_000_000_000, 2));
        assert_eq!(shell.test, ["CMD-SHELL", "test -e /ready"]);
        assert_eq!(check(r#"HEALTHCHECK CMD ["a", "b"]"#).test, words("CMD a b"));
        assert_eq!(check("HEALTHCHECK NONE").test, ["NONE"]);
    }

    #[test]
    fn invalid_dockerfile_instructions_are_rejected() {
        for change in [
            "",
            "CMD",
            "RUN make",
            "ENV",
            "ENV A",
            "ENV =1",
            "ENV A='1",
            "EXPOSE http",
            "EXPOSE 80/icmp",
            "HEALTHCHECK sometimes",
            "HEALTHCHECK --interval=soon CMD a",
            "HEALTHCHECK --interval=1s",
        ] {
            assert!(apply(&mut ImageConfig::default(), change).is_err(), "{change}");
        }
    }
}
