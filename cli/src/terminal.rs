//! Terminal handling for interactive commands: size and resize signals.

use std::io::{self, IsTerminal};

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
