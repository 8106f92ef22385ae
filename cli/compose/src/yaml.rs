//! Reads and writes YAML like the Docker CLI, which uses Go's yaml.v3.
//!
//! The rules mix YAML 1.1 and 1.2: `0440` is an octal number, `yes` is a string, and a date is a timestamp.

mod key_order;
mod read;
mod scalar;
mod write;

pub use self::key_order::key_order;
pub use self::read::{Document, cost, parse};
pub use self::scalar::number_text;
pub use self::write::{Node, write};
