//! Merges a service's `env_file` and `label_file` into its `environment` and `labels`.
//!
//! With Swarm's meaning, this happens in each Compose file. With Compose's meaning, it happens after the merge.

use serde_json::{Map, Value};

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
    let own = service.get("environment").and_then(Value::as_object).cloned().unwrap_or_default();
    // With Compose's meaning, a file can also use the service's own variables and those of earlier files.
    let is_compose = context.dialect == Some(Dialect::Compose);
    let visible = own.iter().filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
    let scope = visible.filter(|_| is_compose).chain(context.variables.clone()).collect();
    let (key, mut read, none) = (format!("{key}.env_file"), Variables::new(), Variables::new());
    for file in service.get("env_file").and_then(Value::as_array).into_iter().flatten() {
        let path = context.path(file.get("path").unwrap_or(file).as_str().unwrap_or_default());
        if file["required"] == false && (context.stat)(&path).is_none() {
            continue;
        }
        let is_implicitly_raw = is_literal && file.is_string();
        let text = context.text(&path).map_err(at(&key))?;
        let mut unset_lines = Vec::new();
        let variables = if is_implicitly_raw || file["format"] == "raw" {
            raw_env_file(&text, &scope)
        } else {
            let earlier = if is_compose { &read } else { &none };
            context.parse_env(&path, &text, &scope, earlier, &mut unset_lines).map_err(ComposeError::from)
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
                let message = format!(
                    "the quotes are part of the value of {name}; to strip them, use `--dialect compose`"
                );
                warnings.push(ComposeError::new(&key, message));
            }
            read.insert(name, value);
        }
    }
    let mut all = read.into_iter().map(|(name, value)| (name, value.into())).chain(own).collect();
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

/// Reads an environment file without interpreting quotes or variables. `scope` supplies the values of bare names.
fn raw_env_file(text: &str, scope: &Variables) -> Result<Variables, ComposeError> {
    let variables = env::lines(text).map(|line| env::variable(line, |name| scope.get(name).cloned()));
    Ok(variables.filter_map(Result::transpose).collect::<Result<_, _>>()?)
}

/// Merges a service's `label_file` entries into `labels`, whose own entries take precedence.
pub fn set_labels(service: &mut Fields, context: &LoadContext) -> Result<(), ComposeError> {
    let Some(Value::Array(files)) = service.remove("label_file") else { return Ok(()) };
    let labels = service.entry("labels").or_insert_with(|| Fields::new().into());
    for path in files.iter().rev().filter_map(Value::as_str).map(|path| context.path(path)) {
        for (name, value) in context.parse_env(
            &path,
            &context.text(&path)?,
            &context.variables,
            &Variables::new(),
            &mut Vec::new(),
        )? {
            if labels.get(&name).is_none() {
                labels[name] = value.into();
            }
        }
    }
    Ok(())
}
