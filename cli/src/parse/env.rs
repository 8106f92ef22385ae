//! Parses `--env` and `--env-file`.

use std::path::Path;

use mesh_compose::notation::env::{lines, variable};

use crate::error::CliError;

/// Returns the variables from `--env-file` and `--env` as `KEY=value`, with `--env` taking precedence. Fails if a file
/// is unreadable or a variable is invalid.
pub fn environment(variables: &[String], files: &[String]) -> Result<Vec<String>, CliError> {
    let mut all: Vec<String> = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(Path::new(file))
            .map_err(|source| CliError::File { path: file.clone(), source })?;
        for line in lines(&text) {
            add(&mut all, line)?;
        }
    }
    for variable in variables {
        add(&mut all, variable)?;
    }
    Ok(all)
}

/// Returns the name in `KEY=value` or `KEY`.
pub fn key(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(key, _)| key)
}

/// Adds `KEY=value` to `all`, replacing any earlier value of the key. A bare `KEY` takes its value from meshctl's
/// environment, and is skipped if it is not set there.
fn add(all: &mut Vec<String>, text: &str) -> Result<(), CliError> {
    let found =
        variable(text, |key| std::env::var(key).ok()).map_err(|error| CliError::Usage(error.to_string()))?;
    if let Some((key, value)) = found {
        all.retain(|known| self::key(known) != key);
        all.push(format!("{key}={value}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_flags_override_env_files() {
        let dir = std::env::temp_dir().join(format!("meshctl-env-{}", std::process::id()));
        std::fs::write(&dir, "# comment\nA=1\n\n  B=2=3\n").unwrap();
        let file = dir.to_string_lossy().into_owned();
        let variables = ["A=9".to_owned(), "C=".to_owned(), "MESHCTL_SURELY_UNSET".to_owned()];
        let all = environment(&variables, std::slice::from_ref(&file));
        std::fs::remove_file(&dir).unwrap();
        assert_eq!(all.unwrap(), ["B=2=3", "A=9", "C="]);
        assert!(matches!(environment(&[], &[file]), Err(CliError::File { .. })));
        assert_eq!(environment(&["=x".to_owned()], &[]).unwrap_err().exit_status(), 64);
    }
}
