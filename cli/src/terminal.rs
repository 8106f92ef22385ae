//! Terminal handling for interactive commands: size, resize signals and raw mode.

use std::io::{self, IsTerminal, Stdin};
use std::os::fd::AsFd;

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CliError;

/// Returns whether standard input is a terminal.
pub fn stdin_is_terminal() -> bool {
    io::stdin().is_terminal()
}

/// Fails if standard output is a terminal, to which a backup must not be written.
pub fn check_stdout_is_redirected() -> Result<(), CliError> {
    if io::stdout().is_terminal() {
        return Err(CliError::Usage(
            "standard output is a terminal: redirect it, or specify a file".to_owned(),
        ));
    }
    Ok(())
}

/// Returns the terminal size as `[rows, columns]`, or `None` if standard output is not a terminal.
pub fn size() -> Option<[u16; 2]> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some([size.ws_row, size.ws_col])
}

/// Waits for `SIGWINCH`, which signals a terminal resize. Returns `false` if the signal cannot be received.
pub async fn wait_for_resize() -> bool {
    match signal(SignalKind::window_change()) {
        Ok(mut changes) => changes.recv().await.is_some(),
        Err(_) => false,
    }
}

/// A guard that keeps the terminal in raw mode until it is dropped.
pub struct RawTerminal {
    terminal: Stdin,
    original: Termios,
}

impl RawTerminal {
    /// Puts the terminal on standard input into raw mode. Fails if standard input is not a terminal.
    pub fn new() -> io::Result<Self> {
        let terminal = io::stdin();
        let original = tcgetattr(terminal.as_fd())?;
        let mut raw = original.clone();
        cfmakeraw(&mut raw);
        tcsetattr(terminal.as_fd(), SetArg::TCSANOW, &raw)?;
        Ok(Self { terminal, original })
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Restore the terminal's original settings. Ignore errors, because the terminal may have been closed.
        let _ = tcsetattr(self.terminal.as_fd(), SetArg::TCSANOW, &self.original);
    }
}
