//! Runs an action for each object named on the command line.

use crate::error::CliError;
use crate::output::Output;

/// Runs `action` for each name, and prints the name if the action succeeds.
///
/// If an action fails, this prints the error, continues with the next name and returns [`CliError::AlreadyReported`] at
/// the end. Connection errors are returned immediately.
pub async fn for_each<'a, F>(
    names: &'a [String],
    output: &mut Output,
    action: impl Fn(&'a str) -> F,
) -> Result<(), CliError>
where
    F: Future<Output = Result<(), CliError>>,
{
    let mut failed = false;
    for name in names {
        match action(name).await {
            Ok(()) => output.line(name)?,
            Err(error @ (CliError::Unreachable { .. } | CliError::ConnectionLost { .. })) => {
                return Err(error);
            }
            Err(error) => {
                output.note(&error.to_string());
                failed = true;
            }
        }
    }
    if failed {
        Err(CliError::AlreadyReported)
    } else {
        Ok(())
    }
}
