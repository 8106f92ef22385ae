//! Labels together with their parsed values, and the checks that derive from the declarations.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::cluster::{ClusterValues, ContentValues, NetworkValues, NodeValues, VolumeValues};
use crate::container::ContainerValues;
use crate::declaration::{Declaration, Declared, FromLabels, LabelError, PREFIX, Problem, Scope};
use crate::internal::is_internal;
use crate::service::ServiceValues;
use crate::value::Labels;

/// The labels that users can set, by scope.
pub const SCOPES: [(Scope, &[Declaration]); 7] = [
    (Scope::Service, ServiceValues::LABELS),
    (Scope::Container, ContainerValues::LABELS),
    (Scope::Volume, VolumeValues::LABELS),
    (Scope::Network, NetworkValues::LABELS),
    (Scope::Node, NodeValues::LABELS),
    (Scope::Cluster, ClusterValues::LABELS),
    (Scope::Content, ContentValues::LABELS),
];

/// Returns advice for a user who has set the reserved `key` in a `scope` that does not have it.
pub fn hint(scope: Scope, key: &str) -> String {
    let key = crate::route_option(key).map_or(key, |(option, _)| option);
    let all = || {
        SCOPES
            .into_iter()
            .flat_map(|(scope, labels)| labels.iter().map(move |label| (scope, label.key)))
    };
    if let Some((owner, _)) = all().find(|(_, known)| *known == key) {
        return format!(
            "this key is a {} label; set it with {}",
            owner.name(),
            owner.set_with()
        );
    }
    let valid: Vec<_> = all()
        .filter(|(owner, _)| *owner == scope)
        .map(|(_, key)| key)
        .collect();
    if valid.is_empty() {
        return format!("the prefix {PREFIX:?} is reserved; use another key");
    }
    format!(
        "the prefix {PREFIX:?} is reserved; valid {} labels: {}",
        scope.name(),
        valid.join(", ")
    )
}

/// The labels of an object, together with their parsed values `T`. Clones share their memory.
///
/// The type is encoded and compared like the [`Labels`] to which it dereferences. Decoding never fails because of a
/// label's value, so that one object cannot make the cluster's state unreadable.
#[derive(Clone)]
pub struct Parsed<T>(Arc<Inner<T>>);

struct Inner<T> {
    labels: Labels,
    values: T,
    invalid: Vec<Problem>,
}

impl<T: FromLabels> Parsed<T> {
    /// Returns the typed values. A label that could not be parsed has the `if_invalid` value of its declaration.
    pub fn parsed(&self) -> &T {
        &self.0.values
    }

    pub fn to_map(&self) -> Labels {
        self.0.labels.clone()
    }

    /// Applies `change` to the labels, and parses the result.
    pub fn edit<R>(&mut self, change: impl FnOnce(&mut Labels) -> R) -> R {
        let mut labels = self.to_map();
        let result = change(&mut labels);
        *self = labels.into();
        result
    }

    /// Sets a label, and returns its previous value.
    pub fn insert(&mut self, key: String, value: String) -> Option<String> {
        self.edit(|labels| labels.insert(key, value))
    }
}

impl<T: Declared> Parsed<T> {
    /// Returns the labels that are unknown or have an invalid value.
    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        self.undeclared()
            .filter(|problem| !is_internal(&problem.key))
            .chain(self.0.invalid.iter().cloned())
    }

    /// Checks labels that come from a client. Fails if a label is unknown or internal, or has an invalid value.
    pub fn check_request(&self) -> Result<(), Problem> {
        self.undeclared()
            .next()
            .or_else(|| self.0.invalid.first().cloned())
            .map_or(Ok(()), Err)
    }

    /// Checks labels that are about to be stored. Fails if there are [problems](Self::problems), or if a label needs a
    /// later version than `cluster_version`.
    pub fn check_write(&self, cluster_version: u16) -> Result<(), Problem> {
        let too_new = T::LABELS
            .iter()
            .filter(|label| label.since > cluster_version && self.contains_key(label.key));
        let too_new = too_new.map(|label| Problem {
            key: label.key.to_owned(),
            error: LabelError::NeedsUpgrade {
                required: label.since,
            },
        });
        too_new.chain(self.problems()).next().map_or(Ok(()), Err)
    }

    fn undeclared(&self) -> impl Iterator<Item = Problem> {
        self.keys()
            .filter(|key| key.starts_with(PREFIX) && T::declaration(key).is_none())
            .map(|key| Problem {
                key: key.clone(),
                error: LabelError::Unknown(T::SCOPE),
            })
    }
}

impl<T: FromLabels> From<Labels> for Parsed<T> {
    fn from(labels: Labels) -> Self {
        let mut invalid = Vec::new();
        let values = T::from_labels(&labels, &mut invalid);
        Self(Arc::new(Inner {
            labels,
            values,
            invalid,
        }))
    }
}

impl<T: FromLabels, const N: usize> From<[(String, String); N]> for Parsed<T> {
    fn from(labels: [(String, String); N]) -> Self {
        Labels::from(labels).into()
    }
}

impl<T: FromLabels> FromIterator<(String, String)> for Parsed<T> {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(labels: I) -> Self {
        Labels::from_iter(labels).into()
    }
}

impl<T: FromLabels> Extend<(String, String)> for Parsed<T> {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, added: I) {
        self.edit(|labels| labels.extend(added));
    }
}

impl<T: FromLabels> Default for Parsed<T> {
    fn default() -> Self {
        Labels::new().into()
    }
}

impl<T> Deref for Parsed<T> {
    type Target = Labels;

    fn deref(&self) -> &Labels {
        &self.0.labels
    }
}

impl<T> PartialEq for Parsed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.labels == other.0.labels
    }
}

impl<T> Eq for Parsed<T> {}

impl<T> fmt::Debug for Parsed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.labels.fmt(f)
    }
}

impl<C, T> Encode<C> for Parsed<T> {
    fn encode<W: encode::Write>(
        &self,
        to: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        self.0.labels.encode(to, context)
    }
}

impl<C, T: FromLabels> Decode<'_, C> for Parsed<T> {
    fn decode(from: &mut Decoder<'_>, context: &mut C) -> Result<Self, decode::Error> {
        Labels::decode(from, context).map(Self::from)
    }
}

impl<T> Serialize for Parsed<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.labels.serialize(to)
    }
}

impl<'de, T: FromLabels> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Labels::deserialize(from).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the descriptions that consist of one literal value, such as `off`.
    fn assert_descriptions_match<T: Declared + Clone + PartialEq + fmt::Debug>() {
        let literal = |text: &'static str| {
            text.strip_prefix('`')?
                .strip_suffix('`')
                .filter(|it| !it.contains('`'))
        };
        for label in T::LABELS {
            let with = |text: &str| Parsed::<T>::from([(label.key.to_owned(), text.to_owned())]);
            let invalid = Some(with("?")).filter(|labels| labels.check_request().is_err());
            for (text, actual) in [
                (label.default, Some(Parsed::default())),
                (label.if_invalid, invalid),
            ] {
                if let Some((described, actual)) = literal(text).map(with).zip(actual) {
                    assert_eq!(described.check_request(), Ok(()));
                    assert_eq!(described.parsed(), actual.parsed(), "{}", label.key);
                }
            }
        }
    }

    #[test]
    fn documented_defaults_and_fallbacks_match_the_values() {
        assert_descriptions_match::<ServiceValues>();
        assert_descriptions_match::<ContainerValues>();
        assert_descriptions_match::<VolumeValues>();
        assert_descriptions_match::<NetworkValues>();
        assert_descriptions_match::<NodeValues>();
        assert_descriptions_match::<ClusterValues>();
        assert_descriptions_match::<ContentValues>();
    }

    #[test]
    fn internal_label_can_be_stored_but_not_requested() {
        let labels = Parsed::<ServiceValues>::from([(crate::ATTACHMENT.to_owned(), "web".to_owned())]);
        assert_eq!(labels.check_write(1), Ok(()));
        assert_eq!(
            labels.check_request().unwrap_err().error,
            LabelError::Unknown(Scope::Service)
        );
    }
}
