//! Parsing of placement constraints and preferences, and matching them against nodes.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::object::{Node, NodeState};
use crate::spec::{Constraint, ConstraintKey, Placement, SpreadPreference};

/// Maximum length of a constraint's label key or value, in bytes.
const PART_MAX: usize = 256;

/// Maximum length of a whole constraint in bytes, including whitespace.
const TEXT_MAX: usize = 1024;

/// The error returned when a placement constraint or preference cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The constraint contains neither `==` nor `!=`.
    #[error("constraint expected one operator from ==, !=: {text:?}")]
    NoOperator { text: String },
    /// The constraint is longer than 1024 bytes.
    #[error("placement constraint is longer than {TEXT_MAX} bytes: {text:?}…")]
    Long {
        /// The first 256 characters of the constraint.
        text: String,
    },
    /// The key is not a known node attribute.
    #[error(
        "invalid placement key {key:?}: use node.id, node.hostname, node.ip, node.role, node.platform.os, \
         node.platform.arch, node.labels.KEY or engine.labels.KEY"
    )]
    Key { key: String },
    /// The value is not valid for the key.
    #[error("value {value:?} is invalid for {key}")]
    Value { key: String, value: String },
    /// The preference is not of the form `spread=KEY` with a valid key.
    #[error(
        "invalid placement preference {text:?}: expected spread=KEY, where KEY is a constraint key such \
         as node.labels.zone"
    )]
    Preference { text: String },
}

impl FromStr for ConstraintKey {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        let text = text.trim();
        let lower = text.to_ascii_lowercase();
        let label = |prefix: &str| {
            let rest = lower
                .starts_with(prefix)
                .then(|| text.get(prefix.len()..))
                .flatten()?;
            is_label_key(rest).then(|| rest.to_owned())
        };
        let refused = || PlacementError::Key { key: truncate(text) };
        Ok(match lower.as_str() {
            "node.id" => Self::NodeId,
            "node.hostname" => Self::NodeHostname,
            "node.ip" => Self::NodeIp,
            "node.role" => Self::NodeRole,
            "node.platform.os" => Self::PlatformOs,
            "node.platform.arch" => Self::PlatformArch,
            _ => match (label("node.labels."), label("engine.labels.")) {
                (Some(key), _) => Self::NodeLabel(key),
                (_, Some(key)) => Self::EngineLabel(key),
                _ => return Err(refused()),
            },
        })
    }
}

impl FromStr for Constraint {
    type Err = PlacementError;

    fn from_str(text: &str) -> Result<Self, PlacementError> {
        if text.len() > TEXT_MAX {
            return Err(PlacementError::Long { text: truncate(text) });
        }
        let (at, equal) = match (text.find("=="), text.find("!=")) {
            (Some(yes), Some(no)) if no < yes => (no, false),
            (Some(yes), _) => (yes, true),
            (None, Some(no)) => (no, false),
            (None, None) => return Err(PlacementError::NoOperator { text: truncate(text) }),
        };
        let key: ConstraintKey = text[..at].parse()?;
        let value = text[at + 2..].trim();
        if !is_valid_value(&key, value) {
            return Err(PlacementError::Value {
                key: key.to_string(),
                value: truncate(value),
            });
        }
        Ok(Self {
            key,
            equal,
            value: value.to_owned(),
            written: text.to_owned(),
        })
    }
}

impl FromStr for SpreadPreference {
    type Err = PlacementError;

    /// Parses `spread=KEY`, or the plain `KEY` that API requests use. A key without a `node.` or `engine.` prefix is
    /// treated as a node label, whereas Docker Swarm silently ignores such a key.
    fn from_str(text: &str) -> Result<Self, PlacementError> {
        let key = text.strip_prefix("spread=").unwrap_or(text);
        let lower = key.trim().to_ascii_lowercase();
        let is_bare_label = !lower.starts_with("node.") && !lower.starts_with("engine.");
        let key = if is_bare_label {
            format!("node.labels.{key}")
        } else {
            key.to_owned()
        };
        let descriptor = key
            .parse()
            .map_err(|_| PlacementError::Preference { text: truncate(text) })?;
        Ok(Self {
            descriptor,
            is_bare_label,
        })
    }
}

impl std::fmt::Display for SpreadPreference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.descriptor {
            ConstraintKey::NodeLabel(key) if self.is_bare_label => f.write_str(key),
            descriptor => write!(f, "{descriptor}"),
        }
    }
}

impl Placement {
    /// Returns whether `node` satisfies all constraints.
    pub fn admits(&self, node: &Node) -> bool {
        self.constraints.iter().all(|constraint| constraint.matches(node))
    }
}

impl Constraint {
    /// Returns whether `node` satisfies the constraint. As in Swarm, values are compared case-insensitively. A missing
    /// label counts as empty.
    pub fn matches(&self, node: &Node) -> bool {
        let same = match &self.key {
            ConstraintKey::NodeIp => address_matches(node.status.addr, &self.value),
            key => key.value_of(node).eq_ignore_ascii_case(&self.value),
        };
        same == self.equal
    }
}

impl ConstraintKey {
    /// Returns the node's value for this key, or an empty string for a missing label.
    pub fn value_of<'a>(&self, node: &'a Node) -> std::borrow::Cow<'a, str> {
        let text = |found: Option<&'a String>| found.map_or("", String::as_str).into();
        match self {
            Self::NodeId => node.id.to_string().into(),
            Self::NodeIp => node.status.addr.to_string().into(),
            Self::NodeHostname => node.description.hostname.as_str().into(),
            Self::NodeRole => node.spec.role.as_str().into(),
            Self::PlatformOs => node.description.os.as_str().into(),
            Self::PlatformArch => node.description.arch.as_str().into(),
            Self::NodeLabel(key) => text(node.spec.labels.get(key)),
            Self::EngineLabel(key) => node.description.engine.label(key).into(),
        }
    }
}

fn is_label_key(key: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'/');
    !key.is_empty() && key.len() <= PART_MAX && key.bytes().all(inner)
}

fn is_valid_value(key: &ConstraintKey, value: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || ":-_ .*()?+[]\\^$|/".contains(c);
    let plain = !value.is_empty() && value.len() <= PART_MAX && value.chars().all(inner);
    match key {
        ConstraintKey::NodeIp => value.parse::<IpAddr>().is_ok() || value.parse::<IpNet>().is_ok(),
        ConstraintKey::NodeRole => ["worker", "manager"]
            .iter()
            .any(|role| value.eq_ignore_ascii_case(role)),
        _ => plain,
    }
}

fn address_matches(address: IpAddr, value: &str) -> bool {
    match (value.parse::<IpAddr>(), value.parse::<IpNet>()) {
        (Ok(one), _) => one == address,
        (_, Ok(net)) => net.contains(&address),
        _ => false,
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(PART_MAX).collect()
}

impl fmt::Display for ConstraintKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeId => f.write_str("node.id"),
            Self::NodeHostname => f.write_str("node.hostname"),
            Self::NodeIp => f.write_str("node.ip"),
            Self::NodeRole => f.write_str("node.role"),
            Self::PlatformOs => f.write_str("node.platform.os"),
            Self::PlatformArch => f.write_str("node.platform.arch"),
            Self::NodeLabel(key) => write!(f, "node.labels.{key}"),
            Self::EngineLabel(key) => write!(f, "engine.labels.{key}"),
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.written)
    }
}

impl Node {
    pub fn suits_gateway(&self, constraint: Option<&str>) -> bool {
        self.status.state != NodeState::Disconnected
            && constraint.is_none_or(|text| text.parse::<Constraint>().is_ok_and(|it| it.matches(self)))
    }
}
