//! Interactive prompts.

use std::io::{self, BufRead, IsTerminal};
use std::os::fd::AsFd;

use nix::sys::termios::SpecialCharacterIndices::{VEOL, VINTR};
use nix::sys::termios::{_POSIX_VDISABLE, LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};

use crate::error::CliError;
use crate::output::Output;

/// Prints `warning` and prompts for confirmation. Returns `true` only for `y` or `yes`, in any letter case.
pub fn confirm(warning: &str, output: &mut Output) -> Result<bool, CliError> {
    let reply = line(&format!("{warning}\nAre you sure you want to continue? [y/N] "), output)?;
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
/// prints `prompt`. Fails with [`CliError::Interrupted`] if the user presses Ctrl-C at that prompt.
pub fn read_secret(prompt: &str, output: &mut Output) -> Result<String, CliError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Ok(stdin.lines().next().transpose()?.unwrap_or_default().trim().to_owned());
    }
    let echo_off = EchoOff::new(&stdin)?;
    output.prompt(prompt)?;
    // A terminal returns one line per read.
    let mut input = stdin.lock();
    let line = input.fill_buf()?.to_vec();
    input.consume(line.len());
    output.note("");
    if line.last() == Some(&echo_off.original.control_chars[VINTR as usize]) {
        return Err(CliError::Interrupted);
    }
    Ok(io::read_to_string(line.as_slice())?.trim().to_owned())
}

/// A guard that disables terminal echo until it is dropped.
///
/// Meanwhile, Ctrl-C ends the input line instead of sending `SIGINT`, so that the guard can restore the terminal. A
/// Tokio signal handler is unsuitable, because it stays installed and would disable Ctrl-C for the rest of the command.
struct EchoOff<'a> {
    terminal: &'a io::Stdin,
    original: Termios,
}

impl<'a> EchoOff<'a> {
    fn new(terminal: &'a io::Stdin) -> io::Result<Self> {
        let original = tcgetattr(terminal.as_fd())?;
        let mut no_echo = original.clone();
        no_echo.local_flags.remove(LocalFlags::ECHO);
        no_echo.local_flags.insert(LocalFlags::ICANON);
        no_echo.control_chars[VEOL as usize] = original.control_chars[VINTR as usize];
        no_echo.control_chars[VINTR as usize] = _POSIX_VDISABLE;
        tcsetattr(terminal.as_fd(), SetArg::TCSANOW, &no_echo)?;
        Ok(Self { terminal, original })
    }
}

impl Drop for EchoOff<'_> {
    fn drop(&mut self) {
        // Ignore errors, because the terminal may have been closed.
        let _ = tcsetattr(self.terminal.as_fd(), SetArg::TCSANOW, &self.original);
    }
}
