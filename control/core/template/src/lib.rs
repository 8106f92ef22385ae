//! Go templates ([`text/template`](https://pkg.go.dev/text/template)) for service specs and `meshctl --format`.
//!
//! [`gotmpl`] parses and executes the templates. This crate adds three things that it lacks:
//!
//! - It rejects unbalanced `{{end}}` actions and undefined functions at parse time, as Go does.
//! - It lets the caller define field access and printing, because [`Value`] has no structs or pointers.
//! - It limits the time, memory and stack that an untrusted template can use. See [`Budget`].
//!
//! `mesh_model::template` defines the data and functions that service templates can use.
//!
//! # Example
//!
//! ```
//! use mesh_template::{Budget, Engine, ToValue, Value, map_field};
//!
//! let engine = Engine::new(&Budget::new(1 << 20), map_field, Value::clone);
//! let template = engine.parse("Hello, {{.}}")?;
//! assert_eq!(template.render(&"web".to_value(), 1024)?, "Hello, web");
//! # Ok::<(), mesh_template::TemplateError>(())
//! ```

mod budget;
mod engine;
mod error;
mod instrument;
mod syntax;
#[cfg(test)]
mod tests;

pub use gotmpl::{ToValue, Value, tmap};

pub use self::budget::Budget;
pub use self::engine::{Engine, Template, map_field};
pub use self::error::TemplateError;
pub use self::syntax::literals;
