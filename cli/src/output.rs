//! Command output and its formatting: tables, templates, JSON and progress displays. Results go to standard output.
//! Progress, warnings and errors go to standard error.

pub mod byte_counter;
pub mod file;
pub mod list;
pub mod natural_order;
pub mod progress;
pub mod table;
pub mod template;
pub mod text;

use std::io::{self, IsTerminal, Write};

/// Standard output and standard error of a command.
pub struct Output {
    out: Box<dyn Write>,
    err: Box<dyn Write>,
    /// Whether both streams are terminals, so that progress can be redrawn in place.
    pub interactive: bool,
}

impl Output {
    /// Returns the standard output and standard error of this process.
    pub fn standard() -> Self {
        Self {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            interactive: io::stdout().is_terminal() && io::stderr().is_terminal(),
        }
    }

    /// Creates a non-interactive output that writes to the given streams.
    #[cfg(test)]
    pub fn to(out: impl Write + 'static, err: impl Write + 'static) -> Self {
        Self { out: Box::new(out), err: Box::new(err), interactive: false }
    }

    /// Writes `text` and a newline to standard output.
    pub fn line(&mut self, text: &str) -> io::Result<()> {
        writeln!(self.out, "{text}")
    }

    /// Writes `text` unchanged to standard output and flushes it.
    pub fn raw(&mut self, text: &str) -> io::Result<()> {
        self.bytes(text.as_bytes())
    }

    /// Writes binary data, such as an archive, to standard output and flushes it.
    pub fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.out.flush()
    }

    /// Writes raw bytes, such as a container's error stream, to standard error and flushes it.
    pub fn error_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.err.write_all(bytes)?;
        self.err.flush()
    }

    /// Writes a progress message, warning or error as a line to standard error.
    ///
    /// The text can come from a task or another node, so control characters other than newline and tab are replaced
    /// with spaces. This prevents terminal escape injection.
    pub fn note(&mut self, text: &str) {
        let is_unsafe = |character: char| character.is_control() && !matches!(character, '\n' | '\t');
        // Ignore write errors, so that a closed standard error does not abort the command.
        let _ = writeln!(self.err, "{}", text.replace(is_unsafe, " "));
    }

    /// Writes a prompt to standard error, without a trailing newline.
    pub fn prompt(&mut self, text: &str) -> io::Result<()> {
        self.err.write_all(text.as_bytes())?;
        self.err.flush()
    }

    /// Writes a value as indented JSON, as `docker inspect` does.
    pub fn json(&mut self, value: &serde_json::Value) -> io::Result<()> {
        let mut text = Vec::new();
        let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
        let mut serializer = serde_json::Serializer::with_formatter(&mut text, formatter);
        serde::Serialize::serialize(value, &mut serializer)?;
        text.push(b'\n');
        self.out.write_all(&text)
    }
}
