//! Resolves a Compose file's references to environment files, relative paths and external resources.

use std::path::Path;

use serde_json::{Map, Value};

use super::{ComposeError, LoadContext};
use crate::adapt::CLIENT_PATH_KEY;
use crate::error::at;
use crate::notation::env;
use crate::variables::Variables;

type Fields = Map<String, Value>;

/// Resolves a Compose file's environment files, relative paths and external resources, and appends warnings
/// to `warnings`.
///
/// Fails if an environment file cannot be read, a bind mount has no source, or options conflict.
pub fn resolve(
    file: &mut Fields,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let is_version_3 = is_version_3(file);
    for (name, service) in entries(file, "services") {
        let key = format!("services.{name}");
        set_environment(&key, service, is_version_3, context, warnings)?;
        set_labels(service, context).map_err(at(&format!("{key}.label_file")))?;
        resolve_mounts(service, context).map_err(at(&format!("{key}.volumes")))?;
    }
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (name, entry) in entries(file, section) {
            let key = format!("{section}.{name}");
            if section == "volumes" {
                check_external_volume(entry).map_err(at(&key))?;
            }
            set_external_name(name, entry).map_err(at(&key))?;
            if matches!(section, "secrets" | "configs") && !entry.contains_key("external") {
                resolve_file(entry, context).map_err(at(&key))?;
            }
        }
    }
    Ok(())
}

pub fn is_version_3(file: &Fields) -> bool {
    text(file, "version").starts_with('3')
}

fn entries<'a>(file: &'a mut Fields, section: &str) -> impl Iterator<Item = (&'a String, &'a mut Fields)> {
    let section = file.get_mut(section).and_then(Value::as_object_mut);
    section.into_iter().flatten().filter_map(|(name, entry)| Some((name, entry.as_object_mut()?)))
}

fn text<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Merges a service's `env_file` variables into `environment`, whose own entries take precedence. A variable without a
/// value takes its value from the user's environment, if it is set there.
///
/// A file that declares version 3 follows the rules of `docker stack`, so that its meaning does not change: environment
/// files are read literally, and an empty value counts as missing.
fn set_environment(
    key: &str,
    service: &mut Fields,
    is_version_3: bool,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let mut all = Fields::new();
    let mut set = |name: String, value: Value| {
        let is_missing = value.is_null() || (is_version_3 && value == "");
        let known = context.variables.get(&name).filter(|_| is_missing);
        all.insert(name, known.map_or(value, |known| known.as_str().into()));
    };
    let key = format!("{key}.env_file");
    for file in service.get("env_file").and_then(Value::as_array).into_iter().flatten() {
        let path = context.path(file.get("path").unwrap_or(file).as_str().unwrap_or_default());
        if file["required"] == false && (context.stat)(&path).is_none() {
            continue;
        }
        let is_implicitly_raw = is_version_3 && file.is_string();
        let is_raw = is_implicitly_raw || file["format"] == "raw";
        let mut unset_lines = Vec::new();
        let variables = if is_raw {
            raw_env_file(&path, context)
        } else {
            context.checked_env_file(&path, &mut unset_lines).map_err(ComposeError::from)
        };
        // Omit the variable name from the warning. The supposed name may be the rest of a password that contains `$`.
        warnings.extend(unset_lines.into_iter().map(|line| {
            let hint = "to keep a dollar sign, put the value in single quotes";
            ComposeError::new(
                &key,
                format!("line {line} of {} uses an unset variable; {hint}", path.display()),
            )
        }));
        for (name, value) in variables.map_err(at(&key))? {
            if is_implicitly_raw && value.starts_with(['"', '\'']) {
                let message =
                    format!("the quotes are part of the value of {name}; to strip them, remove `version`");
                warnings.push(ComposeError::new(&key, message));
            }
            set(name, value.into());
        }
    }
    if let Some(Value::Object(environment)) = service.remove("environment") {
        environment.into_iter().for_each(|(name, value)| set(name, value));
    }
    context.budget.spend(all.values().filter_map(Value::as_str).map(str::len).sum())?;
    if !all.is_empty() {
        service.insert("environment".to_owned(), all.into());
    }
    Ok(())
}

/// Reads an environment file without interpreting quotes or variables.
fn raw_env_file(path: &Path, context: &LoadContext) -> Result<Variables, ComposeError> {
    let text = context.text(path)?;
    let variables =
        env::lines(&text).map(|line| env::variable(line, |name| context.variables.get(name).cloned()));
    Ok(variables.filter_map(Result::transpose).collect::<Result<_, _>>()?)
}

/// Merges a service's `label_file` entries into `labels`, whose own entries take precedence.
fn set_labels(service: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
    let Some(Value::Array(files)) = service.remove("label_file") else { return Ok(()) };
    let labels = service.entry("labels").or_insert_with(|| Fields::new().into());
    for path in files.iter().rev().filter_map(Value::as_str) {
        for (name, value) in context.env_file(&context.path(path))? {
            if labels.get(&name).is_none() {
                labels[name] = value.into();
            }
        }
    }
    Ok(())
}

/// Makes the sources of bind mounts absolute and expands a leading `~`. Windows paths are left unchanged. Fails if a
/// bind mount has no source.
fn resolve_mounts(service: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
    let mounts = service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten();
    for mount in mounts.filter_map(Value::as_object_mut).filter(|mount| text(mount, "type") == "bind") {
        let source = text(mount, "source");
        if source.is_empty() {
            return Err(ComposeError::invalid("a bind mount needs a source"));
        }
        let home = context.variables.get("HOME").filter(|_| source.starts_with('~'));
        let source = home.map_or_else(|| source.to_owned(), |home| source.replacen('~', home, 1));
        let is_windows =
            source.get(1..3).is_some_and(|rest| matches!(rest, ":\\" | ":/")) || source.starts_with(r"\\");
        if !is_windows {
            let path = context.path(&source);
            if !source.starts_with('/') {
                // A directory with mount propagation stays a bind mount. `stack config` omits the mark `false`.
                let propagates = mount.get("bind").is_some_and(|bind| bind["propagation"].is_string());
                let is_replaced = !propagates || (context.stat)(&path).is_some();
                mount.insert(CLIENT_PATH_KEY.to_owned(), is_replaced.into());
            }
            mount.insert("source".to_owned(), path.to_string_lossy().into());
        }
    }
    Ok(())
}

fn check_external_volume(volume: &Fields) -> Result<(), ComposeError> {
    let conflict = ["driver", "driver_opts", "labels"].into_iter().find(|key| volume.contains_key(*key));
    match conflict.filter(|_| volume.contains_key("external")) {
        Some(key) => {
            Err(ComposeError::invalid(format!("`external` and `{key}` conflict; use only one of them")))
        }
        None => Ok(()),
    }
}

/// Fills in the `name` field of an external network, volume, secret or config. Does nothing unless `entry` is marked
/// `external`. A missing name is taken from the deprecated `external.name`, or else from the `name` argument.
///
/// Fails if the entry has both `name` and `external.name`.
fn set_external_name(name: &str, entry: &mut Fields) -> Result<(), ComposeError> {
    let Some(external) = entry.get_mut("external") else { return Ok(()) };
    let old = external.get("name").and_then(Value::as_str).map(str::to_owned);
    *external = true.into();
    if old.is_some() && entry.contains_key("name") {
        return Err(ComposeError::invalid("`external.name` and `name` conflict; use only `name`"));
    }
    entry.entry("name").or_insert_with(|| old.unwrap_or_else(|| name.to_owned()).into());
    Ok(())
}

/// Makes the `file` path of a secret or config absolute. Fails unless the entry has exactly one source of data.
fn resolve_file(entry: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
    let sources =
        ["file", "environment", "content", "driver"].into_iter().filter(|key| entry.contains_key(*key));
    match sources.collect::<Vec<_>>().as_slice() {
        ["file"] => entry["file"] = context.path(text(entry, "file")).to_string_lossy().into(),
        [_] => {}
        [] => return Err(ComposeError::invalid("set `file`, `environment` or `external`")),
        [one, other, ..] => {
            return Err(ComposeError::invalid(format!(
                "`{one}` and `{other}` conflict; use only one of them"
            )));
        }
    }
    Ok(())
}
