//! The Compose file schema, following the Compose Specification. It includes the file formats 2 and 3.
//!
//! Keys are listed in the order in which `stack config` prints them.

mod build;
mod schema;

pub use self::build::BUILD;
use self::schema::{ATTACHMENT, DEPENDENCY, DEVICE, FILE, ULIMIT, VOLUME_MOUNT};
pub use self::schema::{EXTERNAL, FILE_KEYS, PORT, SERVICE};

/// The type of a key's value, including the short syntax that it accepts.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    /// A string. A number or a boolean is converted to a string.
    Text,
    /// One of the listed strings.
    OneOf(&'static [&'static str]),
    Boolean,
    Integer,
    /// An integer or a floating-point number.
    Number,
    /// A duration such as `1m30s`, stored in nanoseconds.
    Duration,
    /// A size such as `64m`, stored in bytes.
    Size,
    /// A size that is parsed in the same way as `Size`, but that `stack config` prints as a number.
    Bytes,
    /// Permission bits, given as a number or as a string of octal digits.
    Mode,
    /// A command, given as a list or as a string that is split with shell quoting rules.
    Command,
    /// A health check command, given as a list or as a string to run with `CMD-SHELL`.
    Test,
    /// A list of strings.
    StringList,
    /// A single string or a list of strings.
    StringOrList,
    /// Extra hosts, given as a list of `HOST:IP` strings or as a mapping.
    Hosts,
    /// Key-value pairs, given as a list of `KEY=VALUE` strings or as a mapping. A missing value becomes an empty
    /// string.
    Labels,
    /// Environment variables, given as a list of `KEY=VALUE` strings or as a mapping. A missing value becomes null.
    Variables,
    /// A mapping whose values are strings or numbers.
    Options,
    /// A boolean, or a mapping with the `name` of an external resource.
    External,
    /// A list of published ports, each a mapping or in short syntax (`8080:80`).
    Ports,
    /// A list of mounts, each a mapping or in short syntax (`data:/data`).
    Volumes,
    /// A list of secret or config references, each a name or a mapping.
    Files,
    /// A service's networks, given as a list of names or as a mapping from name to options.
    Networks,
    /// A mapping from ulimit name to either a single limit or a `soft` and `hard` pair.
    Ulimits,
    /// A service's dependencies, given as a list of names or as a mapping from name to options.
    Dependencies,
    /// A list of devices, each a string or a mapping. Mappings are stored as `SOURCE:TARGET:PERMISSIONS`.
    Devices,
    /// A mapping with the given keys. A plain string is shorthand for a mapping that sets only the first key.
    Short(&'static Keys),
    /// A string, or a list whose items are strings or mappings with the given keys.
    Paths(&'static Keys),
    /// A key that has no effect in a cluster. Setting it causes a warning with this explanation.
    Ignored(&'static str),
    /// An unsupported key that is not safe to ignore. Setting it causes an error with the given explanation.
    Unsupported(&'static str),
    /// A list of mappings with the given keys.
    List(&'static Keys),
    /// A mapping with the given keys.
    Mapping(&'static Keys),
    /// A YAML mapping whose keys are names that the user chooses. Each value is another mapping, which must follow the
    /// given schema.
    Named(&'static Keys),
}

impl Shape {
    /// Returns the schema of the mappings inside a value of this shape. For example, for `Ports` it returns the schema
    /// of one port. Returns `None` for shapes without such a schema, such as strings and labels.
    pub fn keys(&self) -> Option<&'static Keys> {
        match self {
            Self::Ports => Some(&PORT),
            Self::Volumes => Some(&VOLUME_MOUNT),
            Self::Files => Some(&FILE),
            Self::Networks => Some(&ATTACHMENT),
            Self::Ulimits => Some(&ULIMIT),
            Self::Dependencies => Some(&DEPENDENCY),
            Self::Devices => Some(&DEVICE),
            Self::List(keys)
            | Self::Mapping(keys)
            | Self::Short(keys)
            | Self::Paths(keys)
            | Self::Named(keys) => Some(keys),
            _ => None,
        }
    }
}

/// The schema of a mapping. Extension keys, which start with `x-`, are allowed in every mapping.
#[derive(Debug)]
pub struct Keys {
    /// The known keys, in the order in which `stack config` prints them.
    pub list: &'static [Key],
    /// Names of the mandatory keys.
    pub required: &'static [&'static str],
    /// Whether null is accepted as an empty mapping.
    pub is_optional: bool,
}

/// The schema of one key in a mapping.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    pub name: &'static str,
    pub shape: Shape,
    /// Whether the key is kept when its value is `false`, zero or empty. If not, a key with such a value is dropped
    /// while the file is read.
    pub keeps_blank: bool,
}

const fn key(name: &'static str, shape: Shape) -> Key {
    Key {
        name,
        shape,
        keeps_blank: false,
    }
}

const fn ignored(name: &'static str, explanation: &'static str) -> Key {
    key(name, Shape::Ignored(explanation))
}

const fn unsupported(name: &'static str, explanation: &'static str) -> Key {
    key(name, Shape::Unsupported(explanation))
}

impl Key {
    const fn keep_blank(self) -> Self {
        Self {
            keeps_blank: true,
            ..self
        }
    }
}

const fn keys(list: &'static [Key]) -> Keys {
    Keys {
        list,
        required: &[],
        is_optional: false,
    }
}

impl Keys {
    const fn optional(self) -> Self {
        Self {
            is_optional: true,
            ..self
        }
    }
}
