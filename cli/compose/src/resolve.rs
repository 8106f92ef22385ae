//! Resolves a Compose file's references to environment files, relative paths and external resources.

use serde_json::{Map, Value, json};

use super::{ComposeError, Dialect, LoadContext};
use crate::adapt::CLIENT_PATH_KEY;
use crate::environment::{inherit, set_environment, set_labels};
use crate::error::at;

type Fields = Map<String, Value>;

/// The key under which a service carries the error from its `env_file` until its profiles are known.
const ENV_FILE_ERROR_KEY: &str = "env_file error";

/// Resolves the references that depend on the directory and variables of one Compose file, before it is merged.
///
/// Fails if a bind mount has no source, or if options conflict.
pub fn resolve(
    file: &mut Fields,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let (is_version_3, is_swarm) = (is_version_3(file), context.dialect == Some(Dialect::Swarm));
    for (name, service) in entries(file, "services") {
        let key = format!("services.{name}");
        if is_swarm {
            if let Err(error) = set_environment(&key, service, is_version_3, context, warnings) {
                service.insert(ENV_FILE_ERROR_KEY.to_owned(), error.message.into());
            }
            set_labels(&key, service, context, warnings)?;
        } else if let Some(Value::Object(variables)) = service.get_mut("environment") {
            inherit(variables, false, context).map_err(at(&key))?;
        }
        if !is_swarm && context.top_dir.is_some() {
            // Compose fills in this default before it merges an extended or included file.
            for (_, dependency) in entries(service, "depends_on") {
                dependency.entry("required").or_insert(true.into());
            }
        }
        resolve_mounts(service, context).map_err(at(&format!("{key}.volumes")))?;
    }
    if is_swarm {
        resolve_resources(file, context)
    } else {
        Ok(())
    }
}

/// Makes the paths of the files that [`finish`] uses absolute, and expands a leading `~`.
pub fn anchor_files(file: &mut Fields, context: &LoadContext) {
    for section in ["services", "secrets", "configs"] {
        for (name, value) in entries(file, section).flat_map(|(_, entry)| entry) {
            let items = match (name.as_str(), value) {
                ("env_file" | "label_file", Value::Array(items)) => items.as_mut_slice(),
                ("file", value) => std::slice::from_mut(value),
                _ => continue,
            };
            for item in items {
                let path = if item.is_object() { &mut item["path"] } else { item };
                if let Some(text) = path.as_str().filter(|text| !text.is_empty()) {
                    *path = context.path(&expand_home(text, context)).to_string_lossy().into();
                }
            }
        }
    }
}

pub fn expand_home(path: &str, context: &LoadContext) -> String {
    let home = context.variables.get("HOME").filter(|_| path.starts_with('~'));
    home.map_or_else(|| path.to_owned(), |home| path.replacen('~', home, 1))
}

/// Resolves the remaining references of the merged `file`, which has only the enabled services.
///
/// Fails if an environment file cannot be read, or if options conflict.
pub fn finish(
    file: &mut Fields,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let is_compose = context.dialect == Some(Dialect::Compose);
    for (name, service) in entries(file, "services") {
        let key = format!("services.{name}");
        if let Some(Value::String(message)) = service.remove(ENV_FILE_ERROR_KEY) {
            return Err(ComposeError::new(format!("{key}.env_file"), message));
        }
        let mounts = service
            .get_mut("volumes")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for mark in mounts
            .filter_map(|mount| mount.get_mut(CLIENT_PATH_KEY))
            .filter(|mark| **mark == true)
        {
            *mark = context.path(".").to_string_lossy().into();
        }
        if is_compose {
            set_environment(&key, service, false, context, warnings)?;
            service.remove("env_file");
            set_labels(&key, service, context, warnings)?;
            if let Some(check) = service
                .get_mut("healthcheck")
                .filter(|check| check["disable"] == true)
            {
                *check = json!({"disable": true});
            }
        }
    }
    if is_compose {
        depend_on_links(file);
        resolve_resources(file, context)?;
    }
    Ok(())
}

/// Makes each service depend on the services in its `links`.
fn depend_on_links(file: &mut Fields) {
    let names: std::collections::BTreeSet<_> =
        entries(file, "services").map(|(name, _)| name.clone()).collect();
    for (_, service) in entries(file, "services") {
        let links = service
            .get("links")
            .and_then(Value::as_array)
            .cloned()
            .unwrap_or_default();
        for name in links
            .iter()
            .filter_map(|link| names.get(link.as_str()?.split(':').next()?))
        {
            let dependency = &mut service.entry("depends_on").or_insert(Value::Null)[name];
            if dependency.is_null() {
                *dependency = json!({"condition": "service_started"});
            }
        }
    }
}

/// Names the external networks, volumes, secrets and configs, and checks the sources of the others.
fn resolve_resources(file: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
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

fn is_version_3(file: &Fields) -> bool {
    text(file, "version").starts_with('3')
}

fn entries<'a>(file: &'a mut Fields, section: &str) -> impl Iterator<Item = (&'a String, &'a mut Fields)> {
    let section = file.get_mut(section).and_then(Value::as_object_mut);
    section
        .into_iter()
        .flatten()
        .filter_map(|(name, entry)| Some((name, entry.as_object_mut()?)))
}

fn text<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Makes the sources of bind mounts absolute and expands a leading `~`. Windows paths are left unchanged. Fails if a
/// bind mount has no source.
fn resolve_mounts(service: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
    let mounts = service
        .get_mut("volumes")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    for mount in mounts
        .filter_map(Value::as_object_mut)
        .filter(|mount| text(mount, "type") == "bind")
    {
        let source = text(mount, "source");
        if source.is_empty() {
            return Err(ComposeError::invalid("a bind mount needs a source"));
        }
        let source = expand_home(source, context);
        let is_windows =
            source.get(1..3).is_some_and(|rest| matches!(rest, ":\\" | ":/")) || source.starts_with(r"\\");
        if !is_windows {
            let path = context.path(&source);
            if !source.starts_with('/') {
                // A directory with mount propagation stays a bind mount. `stack config` omits the mark `false`.
                let propagates = mount
                    .get("bind")
                    .is_some_and(|bind| bind["propagation"].is_string());
                let is_replaced = !propagates || (context.stat)(&path).is_some();
                mount.insert(CLIENT_PATH_KEY.to_owned(), is_replaced.into());
            }
            mount.insert("source".to_owned(), path.to_string_lossy().into());
        }
    }
    Ok(())
}

fn check_external_volume(volume: &Fields) -> Result<(), ComposeError> {
    // The mounts carry mesh's own labels, so those also apply to an existing volume.
    let labels = volume
        .get("labels")
        .and_then(Value::as_object)
        .into_iter()
        .flat_map(Map::keys);
    let foreign = labels
        .filter(|key| !key.starts_with(mesh_api::label::PREFIX))
        .map(|_| "labels");
    let conflict = ["driver", "driver_opts"]
        .into_iter()
        .filter(|key| volume.contains_key(*key))
        .chain(foreign)
        .next();
    match conflict.filter(|_| volume.contains_key("external")) {
        Some(key) => Err(ComposeError::invalid(format!(
            "`external` and `{key}` conflict; use only one of them"
        ))),
        None => Ok(()),
    }
}

/// Fills in the `name` field of an external network, volume, secret or config. Does nothing unless `entry` is marked
/// `external`. A missing name is taken from the deprecated `external.name`, or else from the `name` argument.
///
/// Fails if the entry has both `name` and `external.name`.
fn set_external_name(name: &str, entry: &mut Fields) -> Result<(), ComposeError> {
    let Some(external) = entry.get_mut("external") else {
        return Ok(());
    };
    let old = external.get("name").and_then(Value::as_str).map(str::to_owned);
    *external = true.into();
    if old.is_some() && entry.contains_key("name") {
        return Err(ComposeError::invalid(
            "`external.name` and `name` conflict; use only `name`",
        ));
    }
    entry
        .entry("name")
        .or_insert_with(|| old.unwrap_or_else(|| name.to_owned()).into());
    Ok(())
}

/// Makes the `file` path of a secret or config absolute. Fails unless the entry has exactly one source of data.
fn resolve_file(entry: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
    let sources = ["file", "environment", "content", "driver"]
        .into_iter()
        .filter(|key| entry.contains_key(*key));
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
