//! Parses `--mount`, `--ulimit` and `--host`.

use mesh_api::engine::container_spec::{BindOptions, Mount, Ulimit, VolumeOptions};

use super::{ValueError, secret_config, units};

/// Parses a `--mount` value such as `type=volume,source=NAME,target=PATH`. Fails if a field is invalid, the target is
/// missing, or a bind mount has no source.
pub fn mount(text: &str) -> Result<Mount, ValueError> {
    let invalid = |error: ValueError| error.in_flag("--mount", text);
    let mut mount = Mount {
        kind: "volume".to_owned(),
        ..Mount::default()
    };
    for part in &csv_fields(text).map_err(|reason| invalid(ValueError::Rule(reason)))? {
        let (name, value) = part
            .split_once('=')
            .map_or((part.as_str(), None), |(name, value)| (name, Some(value)));
        set_option(&mut mount, &name.to_ascii_lowercase(), value).map_err(invalid)?;
    }
    if mount.target.is_empty() {
        return Err(invalid(ValueError::Rule("target is required")));
    }
    if mount.kind == "bind" && mount.source.is_empty() {
        return Err(invalid(ValueError::Rule("source is required for type bind")));
    }
    Ok(mount)
}

/// Splits a CSV record (RFC 4180). A field in double quotes may contain commas, and `""` in it stands for one quote.
fn csv_fields(text: &str) -> Result<Vec<String>, &'static str> {
    const MISPLACED_QUOTE: &str =
        r#"quotes must enclose a whole field, as in "volume-opt=o=addr=192.0.2.1,rw""#;
    let mut fields = Vec::new();
    let mut chars = text.chars().peekable();
    loop {
        let mut field = String::new();
        if chars.next_if_eq(&'"').is_some() {
            loop {
                match chars.next().ok_or("a quote is not closed")? {
                    '"' if chars.next_if_eq(&'"').is_none() => break,
                    other => field.push(other),
                }
            }
        } else {
            field.extend(std::iter::from_fn(|| {
                chars.next_if(|next| !matches!(next, ',' | '"'))
            }));
        }
        fields.push(field);
        match chars.next() {
            None => return Ok(fields),
            Some(',') => {}
            Some(_) => return Err(MISPLACED_QUOTE),
        }
    }
}

fn set_option(mount: &mut Mount, name: &str, value: Option<&str>) -> Result<(), ValueError> {
    // Handle the boolean mount options first, because they need no value. For example, `readonly` means
    // `readonly=true`.
    match name {
        "readonly" | "ro" => return boolean(name, value).map(|on| mount.read_only = on),
        "volume-nocopy" => return boolean(name, value).map(|on| volume(mount).no_copy = on),
        "bind-nonrecursive" => return boolean(name, value).map(|on| bind(mount).non_recursive = on),
        _ => {}
    }
    let value = value.ok_or_else(|| ValueError::invalid("field", name, "expected KEY=VALUE"))?;
    match name {
        "type" => mount.kind = value.to_ascii_lowercase(),
        "source" | "src" => value.clone_into(&mut mount.source),
        "target" | "dst" | "destination" => value.clone_into(&mut mount.target),
        "consistency" => value.clone_into(&mut mount.consistency),
        "bind-propagation" => value.clone_into(&mut bind(mount).propagation),
        "volume-subpath" => value.clone_into(&mut volume(mount).subpath),
        "volume-driver" => {
            value.clone_into(&mut volume(mount).driver_config.get_or_insert_default().name);
        }
        "volume-label" => volume(mount).labels.extend([pair(value)]),
        "volume-opt" => {
            volume(mount)
                .driver_config
                .get_or_insert_default()
                .options
                .extend([pair(value)]);
        }
        "tmpfs-size" => mount.tmpfs_options.get_or_insert_default().size_bytes = units::memory(value)?,
        "tmpfs-mode" => {
            let octal = if value.starts_with('0') {
                value.to_owned()
            } else {
                format!("0{value}")
            };
            mount.tmpfs_options.get_or_insert_default().mode = secret_config::mode(&octal)?;
        }
        _ => {
            return Err(ValueError::UnknownField {
                name: name.to_owned(),
                expected: "type, source, target, readonly …",
            });
        }
    }
    Ok(())
}

fn boolean(name: &str, value: Option<&str>) -> Result<bool, ValueError> {
    match value {
        None | Some("true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(other) => Err(ValueError::Boolean {
            name: name.to_owned(),
            text: other.to_owned(),
        }),
    }
}

fn bind(mount: &mut Mount) -> &mut BindOptions {
    mount.bind_options.get_or_insert_default()
}

fn volume(mount: &mut Mount) -> &mut VolumeOptions {
    mount.volume_options.get_or_insert_default()
}

fn pair(text: &str) -> (String, String) {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    (key.to_owned(), value.to_owned())
}

/// Parses `NAME=SOFT[:HARD]`.
pub fn ulimit(text: &str) -> Result<Ulimit, ValueError> {
    let invalid = || {
        ValueError::invalid(
            "ulimit",
            text,
            "expected NAME=SOFT[:HARD], such as nofile=1024:4096",
        )
    };
    let (name, limits) = text.split_once('=').ok_or_else(invalid)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let number = |text: &str| text.parse().map_err(|_| invalid());
    Ok(Ulimit {
        name: name.to_owned(),
        soft: number(soft)?,
        hard: number(hard)?,
    })
}

/// Converts `NAME:ADDRESS` to the `/etc/hosts` format `ADDRESS NAME`.
pub fn host(text: &str) -> Result<String, String> {
    let parts = text
        .split_once(':')
        .filter(|(name, address)| !name.is_empty() && !address.is_empty());
    let (name, address) =
        parts.ok_or_else(|| format!("bad format for add-host: {text:?}: expected HOST:IP"))?;
    Ok(format!("{} {name}", address.trim_matches(['[', ']'])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_flag_is_converted_to_same_json_as_in_docker() {
        for (text, json) in [
            (
                "source=data,target=/data",
                r#"{"Type":"volume","Source":"data","Target":"/data"}"#,
            ),
            (
                "type=bind,src=/a,dst=/b,readonly",
                r#"{"Type":"bind","Source":"/a","Target":"/b","ReadOnly":true}"#,
            ),
            (
                "type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1770",
                r#"{"Type":"tmpfs","Target":"/t","TmpfsOptions":{"SizeBytes":1048576,"Mode":1016}}"#,
            ),
            (
                "target=/t,volume-driver=local,volume-opt=type=nfs,volume-label=a=b,volume-nocopy=true",
                r#"{"Type":"volume","Target":"/t","VolumeOptions":{"NoCopy":true,"Labels":{"a":"b"},
                    "DriverConfig":{"Name":"local","Options":{"type":"nfs"}}}}"#,
            ),
        ] {
            assert_eq!(mount(text), Ok(serde_json::from_str(json).unwrap()), "{text}");
        }
    }

    #[test]
    fn invalid_values_for_mount_or_ulimit_or_host_are_rejected() {
        for (text, reason) in [
            ("type=bind,source=/a", "target is required"),
            ("type=bind,target=/a", "source is required for type bind"),
            ("target=/a,size=1", "unknown field \"size\""),
            ("target=/a,readonly=maybe", "readonly must be true or false"),
            (
                r#"target=/a,volume-opt=o="addr=x,rw""#,
                "quotes must enclose a whole field",
            ),
            (r#"target=/a,"volume-opt=o=addr=x,rw"#, "a quote is not closed"),
            ("target", "expected KEY=VALUE"),
        ] {
            let message = mount(text).unwrap_err().to_string();
            assert!(
                message.starts_with("invalid --mount") && message.contains(reason),
                "{message}"
            );
        }
        assert!(ulimit("nofile").is_err() && ulimit("nofile=a").is_err() && host("db").is_err());
        assert_eq!(host("db:192.0.2.1").as_deref(), Ok("192.0.2.1 db"));
        assert_eq!(
            ulimit("nofile=1:2"),
            Ok(Ulimit {
                name: "nofile".to_owned(),
                soft: 1,
                hard: 2
            })
        );
    }
}
