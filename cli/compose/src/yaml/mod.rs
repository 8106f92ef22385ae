//! YAML as docker's client reads and writes it: the rules are those of Go's yaml.v3, which differ from YAML 1.2 in places
//! (`0440` is octal, `yes` is text, a date is a time).

mod key_order;
mod read;
mod scalar;
mod write;

pub use self::key_order::key_order;
pub use self::read::{YamlError, parse};
pub use self::scalar::number_text;
pub use self::write::{Node, write};
