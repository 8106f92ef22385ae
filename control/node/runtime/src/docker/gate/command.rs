//! Finds the program that a container runs, and defines the errors for a program that cannot be started.

use std::io;
use std::path::Path;

use crate::error::Origin;
use crate::files::is_executable;

/// The reason why a container's command could not be run. The error comes from the gate, a helper process inside the
/// container. The messages match Docker's.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("cannot {doing}: {source}")]
    Step { doing: &'static str, source: io::Error },
    #[error("no command specified")]
    NoCommand,
    #[error("exec: {program:?}: {}", if program.contains('/') { "no such file or directory" } else { "executable file not found in $PATH" })]
    NotFound { program: String },
    #[error("exec: {program:?}: {source}")]
    NotRunnable { program: String, source: io::Error },
}

impl CommandError {
    /// Returns the exit status that a shell would use for this error: 127 if the program does not exist, and 126
    /// otherwise.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::NotFound { .. }) {
            127
        } else {
            126
        }
    }

    /// Returns the party at fault for this error: the task or the node.
    pub fn origin(&self) -> Origin {
        match self {
            Self::Step { .. } => Origin::Node,
            // Exclude `EAGAIN` (`WouldBlock`), which `Origin::of_io` would classify as the node's fault. execve(2)
            // returns this error only when the task has reached its own process limit.
            Self::NotRunnable { source, .. } if source.kind() != io::ErrorKind::WouldBlock => {
                Origin::of_io(source)
            }
            _ => Origin::Task,
        }
    }
}

/// Returns a function that wraps an I/O error as `CommandError::Step`. Use it for setup steps whose failure is the
/// node's fault.
pub fn step<E: Into<io::Error>>(doing: &'static str) -> impl FnOnce(E) -> CommandError {
    move |error| CommandError::Step {
        doing,
        source: error.into(),
    }
}

/// Returns the path of the command line's program. A name without a slash is looked up in the directories of `path`.
///
/// Fails if the command line is empty or the program is not found.
pub fn find_program(line: &[String], path: &str) -> Result<String, CommandError> {
    let program = line
        .first()
        .filter(|program| !program.is_empty())
        .ok_or(CommandError::NoCommand)?;
    let not_found = || CommandError::NotFound {
        program: program.clone(),
    };
    let file = if program.contains('/') {
        Path::new(program).exists().then(|| program.clone())
    } else {
        let candidates = path
            .split(':')
            .filter(|part| !part.is_empty())
            .map(|part| format!("{part}/{program}"));
        candidates
            .into_iter()
            .find(|candidate| is_executable(Path::new(candidate)))
    };
    file.ok_or_else(not_found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn program_is_looked_up_only_in_given_search_path() {
        let path = "/nowhere:/bin";
        assert_eq!(find_program(&line("sh -c"), path).expect("sh"), "/bin/sh");
        assert_eq!(find_program(&line("/bin/sh"), "").expect("/bin/sh"), "/bin/sh");
        let error = find_program(&line("sh"), "/nowhere").expect_err("sh is not in the search path");
        assert_eq!(
            error.to_string(),
            "exec: \"sh\": executable file not found in $PATH"
        );
        assert_eq!(error.exit_code(), 127);
        let error = find_program(&line("/no/such"), path).expect_err("no such file");
        assert_eq!(error.to_string(), "exec: \"/no/such\": no such file or directory");
        assert!(matches!(find_program(&[], path), Err(CommandError::NoCommand)));
    }
}
