//! Parses `--env` and `--env-file`.

use std::collections::BTreeSet;
use std::io;

use mesh_compose::notation::env::{file, variable};

use crate::error::CliError;

/// Returns the variables from `--env-file` and `--env` as `KEY=value`, with `--env` taking precedence. A bare `KEY` takes
/// its value from meshctl's environment, and is skipped if it is not set there. Fails if a file is unreadable or a variable is invalid.
pub fn environment(variables: &[String], files: &[String]) -> Result<Vec<String>, CliError> {
    let lookup = |key: &str| std::env::var(key).ok();
    let mut all = Vec::new();
    for path in files {
        let read = mesh_text::read_file(path).and_then(|text| file(&text, lookup).map_err(io::Error::other));
        all.extend(read.map_err(|source| CliError::File {
            path: path.clone(),
            source,
        })?);
    }
    for text in variables {
        all.extend(variable(text, lookup).map_err(|error| CliError::Usage(error.to_string()))?);
    }
    let mut seen = BTreeSet::new();
    let last = all.iter().rev().filter(|(key, _)| seen.insert(key));
    let mut lines: Vec<_> = last.map(|(key, value)| format!("{key}={value}")).collect();
    lines.reverse();
    Ok(lines)
}

/// Returns the name in `KEY=value` or `KEY`.
pub fn key(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(key, _)| key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_flags_override_env_files() {
        let dir = std::env::temp_dir().join(format!("meshctl-env-{}", std::process::id()));
        std::fs::write(&dir, "# comment\nA=1\n\n  B=2=3\n").unwrap();
        let file = dir.to_string_lossy().into_owned();
        let variables = [
            "A=9".to_owned(),
            "C=".to_owned(),
            "MESHCTL_SURELY_UNSET".to_owned(),
        ];
        let all = environment(&variables, std::slice::from_ref(&file));
        std::fs::remove_file(&dir).unwrap();
        assert_eq!(all.unwrap(), ["B=2=3", "A=9", "C="]);
        assert!(matches!(environment(&[], &[file]), Err(CliError::File { .. })));
        assert_eq!(
            environment(&["=x".to_owned()], &[]).unwrap_err().exit_status(),
            64
        );
    }
}
