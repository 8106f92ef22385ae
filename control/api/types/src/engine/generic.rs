//! Generic resources: user-defined node resources such as GPUs.

use serde::{Deserialize, Serialize};

use crate::blank;

/// A named or a discrete generic resource. Exactly one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    #[serde(skip_serializing_if = "blank")]
    pub named_resource_spec: Option<NamedResource>,
    #[serde(skip_serializing_if = "blank")]
    pub discrete_resource_spec: Option<DiscreteResource>,
}

/// One unit of a resource that is identified by name, such as a specific GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedResource {
    /// Resource type, such as `gpu`.
    pub kind: String,
    /// Name of the individual resource, such as the UUID of a GPU.
    pub value: String,
}

/// A number of interchangeable units of a resource.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscreteResource {
    /// Resource type, such as `ssd`.
    pub kind: String,
    /// Number of units.
    pub value: i64,
}

impl GenericResource {
    /// Creates a discrete resource with `value` units.
    pub fn discrete(kind: &str, value: i64) -> Self {
        let discrete = DiscreteResource {
            kind: kind.to_owned(),
            value,
        };
        Self {
            discrete_resource_spec: Some(discrete),
            ..Self::default()
        }
    }

    /// Creates a resource that is identified by name, such as one specific GPU. `kind` is the type of the resource, and
    /// `value` is its name.
    pub fn named(kind: &str, value: &str) -> Self {
        let named = NamedResource {
            kind: kind.to_owned(),
            value: value.to_owned(),
        };
        Self {
            named_resource_spec: Some(named),
            ..Self::default()
        }
    }
}
