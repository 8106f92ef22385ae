//! Merges a service's `env_file` and `label_file` into its `environment` and `labels`.
//!
//! With Swarm's meaning, this happens in each Compose file. With Compose's meaning, it happens after the merge.

use serde_json::{Map, Value};

use crate::context::ReadError;
use crate::error::at;
use crate::notation::env;
use crate::variables::Variables;
use crate::{ComposeError, Dialect, LoadContext};

type Fields = Map<String, Value>;

/// Merges a service's `env_file` variables into `environment`, whose own entries take precedence. A variable without a
/// value takes its value from the user's environment, if it is set there.
///
/// `is_literal` selects the rules of `docker stack`: environment files are read literally, and an empty value counts as
/// missing.
pub fn set_environment(
    key: &str,
    service: &mut Fields,
    is_literal: bool,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let own = service
        .get("environment")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    // With Compose's meaning, a file can also use the service's own variables and those of earlier files.
    let is_compose = context.dialect == Some(Dialect::Compose);
    let visible = own
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
    let files = service
        .get("env_file")
        .and_then(Value::as_array)
        .map_or(&[][..], Vec::as_slice);
    let outer = files.first().into_iter().flat_map(|_| context.variables.clone());
    let scope: Variables = visible.filter(|_| is_compose).chain(outer).collect();
    let (key, mut read, none) = (format!("{key}.env_file"), Variables::new(), Variables::new());
    for file in files {
        let path = context.path(file.get("path").unwrap_or(file).as_str().unwrap_or_default());
        let is_overridden = context.is_overridden_env_file(&path);
        let stored = if is_overridden {
            &context.stack_variables
        } else {
            &none
        };
        if (is_overridden || file["required"] == false) && (context.stat)(&path).is_none() {
            read.extend(stored.clone());
            continue;
        }
        let is_reported = !is_overridden || context.has_read_env_file(&path);
        let is_implicitly_raw = is_literal && file.is_string();
        let text = context.text(&path).map_err(at(&key))?;
        let mut unset = Vec::new();
        let variables = if is_implicitly_raw || file["format"] == "raw" {
            let read = env::file(&text, |name| scope.get(name).cloned());
            read.map(Variables::from_iter)
                .map_err(|error| ReadError::Syntax { path, error })
        } else {
            context.parse_env(
                &path,
                &text,
                &scope,
                if is_compose { &read } else { &none },
                &mut unset,
            )
        };
        warnings.extend(unset.into_iter().map(at(&key)));
        let mut variables = variables.map_err(at(&key))?;
        if !is_reported {
            let ignored = context.overridden_names(&variables);
            warnings.extend(ignored.map(|name| {
                ComposeError::new(
                    &key,
                    format!("the stack's variable {name} overrides its value in .env"),
                )
            }));
        }
        variables.retain(|name, _| !stored.contains_key(name));
        read.extend(stored.clone());
        for (name, value) in variables {
            if is_implicitly_raw && value.starts_with(['"', '\'']) {
                let message = format!(
                    "the quotes are part of the value of {name}; to strip them, use `--dialect compose`"
                );
                warnings.push(ComposeError::new(&key, message));
            }
            read.insert(name, value);
        }
    }
    let mut all = read
        .into_iter()
        .map(|(name, value)| (name, value.into()))
        .chain(own)
        .collect();
    inherit(&mut all, is_literal, context)?;
    if !all.is_empty() {
        service.insert("environment".to_owned(), all.into());
    }
    Ok(())
}

/// Gives each variable without a value the value from the user's environment, if it is set there.
pub fn inherit(
    variables: &mut Fields,
    is_empty_missing: bool,
    context: &LoadContext,
) -> Result<(), ComposeError> {
    for (name, value) in variables {
        let is_missing = value.is_null() || (is_empty_missing && value == "");
        if let Some(known) = context.variables.get(name).filter(|_| is_missing) {
            *value = known.as_str().into();
        }
        context.budget.spend(value.as_str().map_or(0, str::len))?;
    }
    Ok(())
}

/// Merges a service's `label_file` entries into `labels`, whose own entries take precedence.
pub fn set_labels(
    key: &str,
    service: &mut Fields,
    context: &LoadContext,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let Some(Value::Array(files)) = service.remove("label_file") else {
        return Ok(());
    };
    let key = format!("{key}.label_file");
    let labels = service.entry("labels").or_insert_with(|| Fields::new().into());
    for path in files
        .iter()
        .rev()
        .filter_map(Value::as_str)
        .map(|path| context.path(path))
    {
        let text = context.text(&path).map_err(at(&key))?;
        let mut unset = Vec::new();
        let read = context.parse_env(&path, &text, &context.variables, &Variables::new(), &mut unset);
        warnings.extend(unset.into_iter().map(at(&key)));
        for (name, value) in read.map_err(at(&key))? {
            if labels.get(&name).is_none() {
                labels[name] = value.into();
            }
        }
    }
    Ok(())
}
