//! Parses and evaluates the `filters` query parameter, given as `{"name":["web"]}` or `{"name":{"web":true}}`.

use std::collections::{BTreeMap, BTreeSet};

use regex_lite::Regex;
use serde_json::Value;

/// The filters of a request, as a set of values for each filter name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters(BTreeMap<String, BTreeSet<String>>);

/// An invalid `filters` parameter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The parameter is not a JSON object in a supported format.
    #[error("invalid filters {text:?}: expected a JSON object that maps filter names to lists")]
    Syntax {
        /// The parameter, truncated to 64 characters.
        text: String,
    },
    /// The endpoint does not support a filter with this name.
    #[error("Invalid filter '{name}'")]
    Unknown { name: String },
    /// The value is not valid for this filter.
    #[error("Invalid filter '{name}={value}'")]
    Value { name: String, value: String },
}

impl Filters {
    /// Parses the `filters` parameter. An empty string or `null` means no filters. Fails on malformed JSON.
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        let syntax_error = || FilterError::Syntax {
            text: text.chars().take(64).collect(),
        };
        if matches!(text, "" | "null") {
            return Ok(Self::default());
        }
        let filters: BTreeMap<String, Value> = serde_json::from_str(text).map_err(|_| syntax_error())?;
        let mut all = Self::default();
        for (name, values) in filters {
            for value in filter_values(values).ok_or_else(syntax_error)? {
                all.add(&name, &value);
            }
        }
        Ok(all)
    }

    /// Adds a value to a filter.
    pub fn add(&mut self, name: &str, value: &str) {
        self.0
            .entry(name.to_owned())
            .or_default()
            .insert(value.to_owned());
    }

    /// Returns an error if a filter's name is not in `known`.
    pub fn check(&self, known: &[&str]) -> Result<(), FilterError> {
        match self.0.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => Err(FilterError::Unknown { name: name.clone() }),
            None => Ok(()),
        }
    }

    /// Returns an error if the filter `name` has a value that is not in `possible`.
    pub fn check_values(&self, name: &str, possible: &[&str]) -> Result<(), FilterError> {
        self.check_each(name, |value| possible.contains(&value))
    }

    /// Returns an error if `is_valid` rejects a value of the filter `name`.
    pub fn check_each(&self, name: &str, is_valid: impl Fn(&str) -> bool) -> Result<(), FilterError> {
        match self
            .get(name)
            .into_iter()
            .flatten()
            .find(|value| !is_valid(value))
        {
            Some(value) => Err(FilterError::Value {
                name: name.to_owned(),
                value: value.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Returns the values of the filter `name`, or `None` if it is not set.
    pub fn get(&self, name: &str) -> Option<&BTreeSet<String>> {
        self.0.get(name)
    }

    /// Removes the filter `name`.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Returns whether an object passes the boolean filter `name`, where `fact` is the object's actual value. An unset
    /// filter always passes. The filter values `true` and `1` mean true, and all others mean false.
    pub fn allows(&self, name: &str, fact: bool) -> bool {
        self.any(name, |value| matches!(value.as_str(), "true" | "1") == fact)
    }

    /// Returns whether the filter `name` is unset or has a value that satisfies `test`.
    pub fn any(&self, name: &str, test: impl FnMut(&String) -> bool) -> bool {
        self.get(name).is_none_or(|values| values.iter().any(test))
    }

    /// Returns whether the filter `name` is unset or has a value that equals `text` or matches it as a regular
    /// expression.
    pub fn matches(&self, name: &str, text: &str) -> bool {
        self.any(name, |wanted| {
            wanted == text || Regex::new(wanted).is_ok_and(|wanted| wanted.is_match(text))
        })
    }

    /// Returns whether an object's `labels` meet all conditions of the filter `name`. Each condition has the form `KEY`
    /// or `KEY=VALUE`.
    pub fn labels(&self, name: &str, labels: &super::Map) -> bool {
        self.get(name)
            .is_none_or(|values| values.iter().all(|wanted| label_matches(wanted, labels)))
    }

    /// Returns whether an object with `labels` should be pruned: it must match all `label` filters and no `label!`
    /// filter.
    pub fn prunes(&self, labels: &super::Map) -> bool {
        let kept = self
            .get("label!")
            .into_iter()
            .flatten()
            .any(|unwanted| label_matches(unwanted, labels));
        self.labels("label", labels) && !kept
    }

    /// Returns whether no filter is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes the filters as the JSON value of the `filters` parameter.
    pub fn to_json(&self) -> String {
        serde_json::json!(self.0).to_string()
    }
}

fn label_matches(wanted: &str, labels: &super::Map) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|have| have == value),
        None => labels.contains_key(wanted),
    }
}

/// Extracts the values of one filter from a JSON array (`["a"]`) or object (`{"a":true}`). Returns `None` for any other
/// format.
fn filter_values(values: Value) -> Option<Vec<String>> {
    match values {
        Value::Array(items) => items
            .into_iter()
            .map(|item| match item {
                Value::String(text) => Some(text),
                _ => None,
            })
            .collect(),
        Value::Object(items) => items
            .into_iter()
            .map(|(key, on)| match on {
                Value::Bool(_) => Some((key, on == Value::Bool(true))),
                _ => None,
            })
            .collect::<Option<Vec<_>>>()
            .map(|items| {
                items
                    .into_iter()
                    .filter(|(_, on)| *on)
                    .map(|(key, _)| key)
                    .collect()
            }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_values_are_accepted_as_json_array_or_object() {
        for text in [
            r#"{"name":["web","db"]}"#,
            r#"{"name":{"web":true,"db":true,"x":false}}"#,
        ] {
            let filters = Filters::parse(text).unwrap();
            let names: Vec<_> = filters.get("name").unwrap().iter().map(String::as_str).collect();
            assert_eq!(names, ["db", "web"], "{text}");
        }
        assert!(Filters::parse("").unwrap().is_empty());
    }

    #[test]
    fn malformed_and_unknown_filters_are_rejected() {
        for text in [
            "{",
            "[]",
            r#"{"name":"web"}"#,
            r#"{"name":[1]}"#,
            r#"{"name":{"a":1}}"#,
        ] {
            assert!(
                matches!(Filters::parse(text), Err(FilterError::Syntax { .. })),
                "{text}"
            );
        }
        let filters = Filters::parse(r#"{"bad":["x"]}"#).unwrap();
        assert_eq!(
            filters.check(&["name"]).unwrap_err().to_string(),
            "Invalid filter 'bad'"
        );
    }

    #[test]
    fn name_filter_matches_regular_expressions() {
        let found = |wanted: &str| {
            let mut filters = Filters::default();
            filters.add("name", wanted);
            filters.matches("name", "/web.1")
        };
        for wanted in ["/web.1", "web", "^/web", "1$", "db|web", "/w.*1"] {
            assert!(found(wanted), "{wanted}");
        }
        for wanted in ["^web", "db", "("] {
            assert!(!found(wanted), "{wanted}");
        }
        assert!(Filters::default().matches("name", ""));
    }

    #[test]
    fn objects_to_prune_are_selected_by_label_or_negated_label() {
        let labels = super::super::Map::from([("a".to_owned(), "1".to_owned())]);
        let prunes = |text: &str| Filters::parse(text).unwrap().prunes(&labels);
        assert!(prunes("{}") && prunes(r#"{"label":["a"]}"#) && prunes(r#"{"label!":["b"]}"#));
        assert!(!prunes(r#"{"label!":["a=1"]}"#) && !prunes(r#"{"label":["b"]}"#));
    }

    #[test]
    fn label_filter_requires_all_values_to_match() {
        let labels = super::super::Map::from([("a".to_owned(), "1".to_owned())]);
        let holds = |text: &str| Filters::parse(text).unwrap().labels("label", &labels);
        assert!(holds(r#"{"label":["a"]}"#));
        assert!(holds(r#"{"label":["a=1"]}"#));
        assert!(!holds(r#"{"label":["a=2"]}"#));
        assert!(!holds(r#"{"label":["a","b"]}"#));
        assert!(holds("{}"));
    }
}
