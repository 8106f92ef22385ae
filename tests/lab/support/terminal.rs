//! Runs a command on a pseudo-terminal and returns the final contents of the screen.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use nix::pty::{OpenptyResult, Winsize, openpty};
use nix::sys::termios::{LocalFlags, OutputFlags, SetArg, tcgetattr, tcsetattr};

use crate::support::harness::wait_or_kill;

/// The terminal size. It is wide enough that no line of the tutorials' command output wraps.
const SIZE: Winsize = Winsize {
    ws_row: 200,
    ws_col: 1000,
    ws_xpixel: 0,
    ws_ypixel: 0,
};

/// Time after which a command is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(4);

/// The result of a command that ran on a terminal. `code` is `None` if the command was killed.
#[derive(Debug)]
pub struct TerminalOutput {
    pub code: Option<i32>,
    /// The non-empty lines of the final screen.
    pub lines: Vec<String>,
}

/// Runs a command whose output goes to a new terminal. `input` is piped to the command's standard input.
pub fn run(command: Command, input: Option<&str>) -> TerminalOutput {
    start(command, false, input.unwrap_or_default())
}

/// Runs a command on a new terminal and types `keys` into that terminal.
pub fn run_typed(command: Command, keys: &str) -> TerminalOutput {
    start(command, true, keys)
}

/// Runs a command to completion on a pseudo-terminal. If `is_typed` is true, the command reads `input` from the
/// terminal. Otherwise it reads `input` from a pipe. The command is killed if it exceeds `COMMAND_TIMEOUT`.
fn start(mut command: Command, is_typed: bool, input: &str) -> TerminalOutput {
    let OpenptyResult { master, slave } = openpty(&SIZE, None).unwrap();
    make_plain(&slave);
    let end = || Stdio::from(slave.try_clone().unwrap());
    let stdin = if is_typed { end() } else { Stdio::piped() };
    command
        .env("TERM", "xterm")
        .stdout(end())
        .stderr(end())
        .stdin(stdin);
    let mut child = command.spawn().unwrap();
    // Close this process's file descriptors for the slave side of the pseudoterminal. While they are open, reading the
    // master side would block even after the command has exited.
    drop((slave, command));
    // Ignore write errors, because a command that reads no input may have exited already.
    let _ = match child.stdin.take() {
        Some(mut pipe) => pipe.write_all(input.as_bytes()),
        None => File::from(master.try_clone().unwrap()).write_all(input.as_bytes()),
    };
    let reader = thread::spawn(move || read(master));
    let status = wait_or_kill(&mut child, COMMAND_TIMEOUT);
    let lines = screen(&reader.join().unwrap());
    TerminalOutput {
        code: status.and_then(|status| status.code()),
        lines,
    }
}

/// Disables output processing and echo, so that the screen contains only the bytes that the command writes.
fn make_plain(terminal: &OwnedFd) {
    let mut settings = tcgetattr(terminal).unwrap();
    settings.output_flags.remove(OutputFlags::OPOST);
    settings.local_flags.remove(LocalFlags::ECHO);
    tcsetattr(terminal, SetArg::TCSANOW, &settings).unwrap();
}

/// Reads all output from the master side of a pseudoterminal. A read error marks the end of the output, because reading
/// fails once every process has closed the slave side.
fn read(master: OwnedFd) -> String {
    let (mut file, mut all, mut part) = (File::from(master), Vec::new(), [0; 4096]);
    while let Ok(length @ 1..) = file.read(&mut part) {
        all.extend_from_slice(&part[..length]);
    }
    String::from_utf8_lossy(&all).into_owned()
}

/// Renders terminal output and returns the non-empty lines. Supports only the escape sequences for moving the cursor
/// and erasing.
fn screen(text: &str) -> Vec<String> {
    let mut lines: Vec<Vec<char>> = vec![Vec::new()];
    let (mut row, mut column) = (0_usize, 0_usize);
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '\n' => (row, column) = (row + 1, 0),
            '\r' => column = 0,
            '\u{1b}' if letters.peek() == Some(&'[') => {
                letters.next();
                let mut count = String::new();
                let end = letters.by_ref().find(|letter| {
                    count.push(*letter);
                    letter.is_ascii_alphabetic()
                });
                let count = count
                    .trim_end_matches(|letter: char| letter.is_ascii_alphabetic())
                    .parse()
                    .unwrap_or(1);
                match end {
                    Some('A') => row = row.saturating_sub(count),
                    Some('B') => row += count,
                    Some('G') => column = count - 1,
                    Some('K') => lines[row].truncate(if count == 2 { 0 } else { column }),
                    Some('J') => {
                        lines.truncate(row + 1);
                        lines[row].truncate(column);
                    }
                    _ => {}
                }
            }
            letter => {
                // Wrap at the last column.
                if column == usize::from(SIZE.ws_col) {
                    (row, column) = (row + 1, 0);
                    lines.resize(lines.len().max(row + 1), Vec::new());
                }
                let line = &mut lines[row];
                line.resize(line.len().max(column + 1), ' ');
                line[column] = letter;
                column += 1;
            }
        }
        lines.resize(lines.len().max(row + 1), Vec::new());
    }
    let text = lines
        .into_iter()
        .map(|line| line.into_iter().collect::<String>().trim_end().to_owned());
    text.filter(|line| !line.is_empty()).collect()
}

#[test]
fn emulated_terminal_keeps_only_final_text_of_redrawn_lines() {
    let text = "id\r\n\u{1b}[2K\rhalf\n\u{1b}[2Kone\u{1b}[1A\r\u{1b}[2Kwhole\n\r\u{1b}[2Ktwo\ttabs\n\ndone";
    assert_eq!(screen(text), ["id", "whole", "two\ttabs", "done"]);
    let full = "x".repeat(SIZE.ws_col.into());
    assert_eq!(
        screen(&format!(
            "id\n{full}{full}\u{1b}[1A\r\u{1b}[2Kone\nlast\r\u{1b}[2K"
        )),
        ["id", "one"]
    );
    let ran = run(Command::new("cat"), Some("a\nb\n"));
    assert_eq!(
        (ran.code, ran.lines),
        (Some(0), vec!["a".to_owned(), "b".to_owned()])
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", "test -t 0 && read line && echo got $line"]);
    assert_eq!(run_typed(shell, "a b\n").lines, ["got a b"]);
}
