//! Interactive prompts.

use std::io::{self, BufRead, IsTerminal, Read};

use crate::error::CliError;
use crate::output::Output;
use crate::terminal_mode::TerminalMode;

/// Prints `warning` and prompts for confirmation. Returns `true` only for `y` or `yes`, in any letter case.
pub fn confirm(warning: &str, output: &mut Output) -> Result<bool, CliError> {
    let reply = line(
        &format!("{warning}\nAre you sure you want to continue? [y/N] "),
        output,
    )?;
    Ok(matches!(reply.to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Prints `prompt`, reads a line from standard input and returns it trimmed.
pub fn line(prompt: &str, output: &mut Output) -> Result<String, CliError> {
    output.prompt(prompt)?;
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Reads a secret, such as a password, from standard input and returns it trimmed. On a terminal, disables echo and
/// prints `prompt`.
pub fn read_secret(prompt: &str, output: &mut Output) -> Result<String, CliError> {
    let text = mesh_text::decode(&read_secret_bytes(prompt, output)?)
        .trim()
        .to_owned();
    Ok(mesh_text::intact(text)?)
}

/// Works like [`read_secret`], but neither decodes nor trims a line that is not typed.
pub fn read_secret_bytes(prompt: &str, output: &mut Output) -> Result<Vec<u8>, CliError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        let mut line = Vec::new();
        stdin
            .lock()
            .take(mesh_text::FILE_MAX)
            .read_until(b'\n', &mut line)?;
        return Ok(line);
    }
    let _no_echo = TerminalMode::no_echo()?;
    let secret = line(prompt, output)?;
    output.note("");
    Ok(secret.into_bytes())
}
