//! Parses `--secret` and `--config`, whose values are `NAME` or `source=NAME,target=PATH,uid=UID,gid=GID,mode=0440`.

use mesh_api::engine::content::{ConfigReference, FileTarget, SecretReference};

use super::ValueError;

/// The default file mode, which is world-readable.
const DEFAULT_MODE: u32 = 0o444;

/// Parses a `--secret` value. The secret's ID is left empty, and the caller must look it up by name.
pub fn secret(text: &str) -> Result<SecretReference, ValueError> {
    let (secret_name, file) = source_and_file("--secret", text)?;
    Ok(SecretReference {
        file: Some(file),
        secret_name,
        secret_id: String::new(),
    })
}

/// Parses a `--config` value. The config's ID is left empty, and the caller must look it up by name.
pub fn config(text: &str) -> Result<ConfigReference, ValueError> {
    let (config_name, file) = source_and_file("--config", text)?;
    Ok(ConfigReference {
        file: Some(file),
        config_name,
        ..ConfigReference::default()
    })
}

fn source_and_file(flag: &'static str, text: &str) -> Result<(String, FileTarget), ValueError> {
    let invalid = |error: ValueError| error.in_flag(flag, text);
    let mut source = String::new();
    let mut file = FileTarget {
        name: String::new(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: DEFAULT_MODE,
    };
    if text.contains(['=', ',']) {
        for (name, value) in super::fields(text).map_err(invalid)? {
            match name.to_ascii_lowercase().as_str() {
                "source" | "src" => value.clone_into(&mut source),
                "target" => value.clone_into(&mut file.name),
                "uid" => value.clone_into(&mut file.uid),
                "gid" => value.clone_into(&mut file.gid),
                "mode" => file.mode = mode(value).map_err(invalid)?,
                _ => {
                    return Err(invalid(ValueError::UnknownField {
                        name: name.to_owned(),
                        expected: "source, target, uid, gid or mode",
                    }));
                }
            }
        }
    } else {
        text.clone_into(&mut source);
    }
    if source.is_empty() {
        return Err(invalid(ValueError::Rule("source is required")));
    }
    if file.name.is_empty() {
        file.name.clone_from(&source);
    }
    Ok((source, file))
}

/// Parses permission bits. The number is octal if it starts with `0` or `0o`, and decimal otherwise.
pub fn mode(text: &str) -> Result<u32, ValueError> {
    let octal = text
        .strip_prefix("0o")
        .or_else(|| text.strip_prefix('0'))
        .filter(|rest| !rest.is_empty());
    let number = octal.map_or_else(|| text.parse(), |digits| u32::from_str_radix(digits, 8));
    number.map_err(|_| ValueError::Mode {
        text: text.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_and_config_flags_are_parsed_in_short_and_long_syntax() {
        let file = |name: &str, uid: &str, gid: &str, mode| {
            Some(FileTarget {
                name: name.to_owned(),
                uid: uid.to_owned(),
                gid: gid.to_owned(),
                mode,
            })
        };
        for (text, source, target) in [
            ("key", "key", file("key", "0", "0", 0o444)),
            ("source=key", "key", file("key", "0", "0", 0o444)),
            (
                "src=key,target=/etc/key,uid=5,gid=6,mode=0400",
                "key",
                file("/etc/key", "5", "6", 0o400),
            ),
            (
                "Source=key,Target=k,mode=0o440",
                "key",
                file("k", "0", "0", 0o440),
            ),
            ("source=key,mode=292", "key", file("key", "0", "0", 0o444)),
        ] {
            let secret = secret(text).unwrap();
            assert_eq!(
                (secret.secret_name.as_str(), &secret.file),
                (source, &target),
                "{text}"
            );
            let config = config(text).unwrap();
            assert_eq!(
                (config.config_name.as_str(), &config.file),
                (source, &target),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_secret_references_are_rejected() {
        for (text, reason) in [
            ("", "source is required"),
            ("target=x", "source is required"),
            ("source=a,b", "invalid field \"b\""),
            ("source=a,mode=rw", "mode \"rw\" is not a number"),
            ("source=a,mode=0999", "mode \"0999\" is not a number"),
            ("source=a,name=x", "unknown field \"name\""),
        ] {
            let message = secret(text).unwrap_err().to_string();
            assert!(
                message.starts_with(&format!("invalid --secret {text:?}: ")),
                "{message}"
            );
            assert!(message.contains(reason), "{message}");
        }
    }
}
