//! Changes the mode of the terminal on standard input, and restores the mode even if a signal ends the process.
//!
//! This needs a plain signal handler. Tokio's handlers cannot be removed, and they have no effect while the runtime is
//! blocked on a write or while `SIGTTIN` or `SIGTTOU` keeps stopping a background process.
#![allow(unsafe_code, reason = "`sigaction` has no safe wrapper")]

use std::os::fd::BorrowedFd;
use std::sync::OnceLock;
use std::{io, mem, ptr};

use nix::libc::{self, c_int};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction, signal};
use nix::unistd::{getpgrp, tcgetpgrp};
use rustix::termios::{LocalModes, OptionalActions, QueueSelector, Termios, tcflush, tcgetattr, tcsetattr};

const TERMINATION_SIGNALS: [Signal; 4] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];

// SAFETY: meshctl never closes standard input.
const TERMINAL: BorrowedFd<'static> = unsafe { BorrowedFd::borrow_raw(libc::STDIN_FILENO) };

/// The terminal's mode before the first change.
static ORIGINAL: OnceLock<Termios> = OnceLock::new();

/// A guard that restores the terminal's mode when it is dropped, or when one of the [`TERMINATION_SIGNALS`] ends the
/// process.
///
/// Signals that the process already ignores or handles are not affected. Do not install a handler for one of these
/// signals while the guard exists.
pub struct TerminalMode {
    /// The signals for which this guard has installed a handler.
    handled: Vec<Signal>,
}

impl TerminalMode {
    /// Puts the terminal into raw mode. Fails if standard input is not a terminal.
    pub fn raw() -> io::Result<Self> {
        Self::set(Termios::make_raw)
    }

    /// Disables echo. Fails if standard input is not a terminal.
    pub fn no_echo() -> io::Result<Self> {
        Self::set(|mode| mode.local_modes -= LocalModes::ECHO)
    }

    fn set(edit: impl FnOnce(&mut Termios)) -> io::Result<Self> {
        let mut mode = tcgetattr(TERMINAL)?;
        ORIGINAL.get_or_init(|| mode.clone());
        let guard = Self {
            handled: TERMINATION_SIGNALS
                .into_iter()
                .filter(|&number| has_default_action(number))
                .collect(),
        };
        let action = SigAction::new(
            SigHandler::Handler(restore_and_raise),
            SaFlags::empty(),
            SigSet::all(),
        );
        for &number in &guard.handled {
            // SAFETY: the handler is async-signal-safe. It only reads an initialized static and makes system calls.
            unsafe { sigaction(number, &action) }?;
        }
        edit(&mut mode);
        tcsetattr(TERMINAL, OptionalActions::Now, &mode)?;
        Ok(guard)
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        restore();
        self.handled.iter().copied().for_each(set_default_action);
    }
}

fn set_default_action(number: Signal) {
    // SAFETY: the default action runs no code in this process.
    let _ = unsafe { signal(number, SigHandler::SigDfl) };
}

fn has_default_action(number: Signal) -> bool {
    // SAFETY: all-zero bytes are a valid `sigaction`. Without a new action, the call only writes to `current`.
    unsafe {
        let mut current: libc::sigaction = mem::zeroed();
        libc::sigaction(number as c_int, ptr::null(), &raw mut current) == 0
            && current.sa_sigaction == libc::SIG_DFL
    }
}

fn restore() {
    if let Some(original) = ORIGINAL.get() {
        // Ignore errors, because the terminal may have been closed.
        let _ = tcsetattr(TERMINAL, OptionalActions::Now, original);
    }
}

/// Restores the terminal and ends the process with the signal `number`. A background process does not change the
/// terminal, because another job is using it.
extern "C" fn restore_and_raise(number: c_int) {
    let in_background = tcgetpgrp(TERMINAL).is_ok_and(|foreground| foreground != getpgrp());
    if !in_background {
        // Discard unread input, so that a partly typed secret does not reach the shell.
        let _ = tcflush(TERMINAL, QueueSelector::IFlush);
        restore();
    }
    if let Ok(number) = Signal::try_from(number) {
        set_default_action(number);
        let _ = SigSet::from(number).thread_unblock();
        let _ = raise(number);
    }
    // Exit explicitly in case meshctl runs as PID 1, for example in a container. The kernel discards the raised signal
    // for that process.
    // SAFETY: `_exit` is async-signal-safe.
    unsafe { libc::_exit(128 + number) }
}
