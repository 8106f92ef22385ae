//! Converts generic resources, such as GPUs, that nodes advertise and services reserve.

use std::collections::BTreeMap;

use mesh_api::engine::generic::{DiscreteResource, GenericResource, NamedResource};
use mesh_model::spec::{GenericAmount, Resources};

use super::ConvertError;

const FIELD: &str = "TaskTemplate.Resources.Reservations.GenericResources";

/// Adds a service's generic resource reservations to `resources`. For a reservation by count, the scheduler picks the
/// actual units when it places a task.
///
/// Fails if an entry sets both a count and a name or neither, if a count is negative, or if a kind has two counts.
pub fn reserve(mut resources: Resources, wire: &[GenericResource]) -> Result<Resources, ConvertError> {
    for (at, resource) in wire.iter().enumerate() {
        let invalid = |reason: String| ConvertError::field(format!("{FIELD}[{at}]"), reason);
        match (&resource.discrete_resource_spec, &resource.named_resource_spec) {
            (Some(DiscreteResource { kind, value }), None) => {
                let count =
                    u64::try_from(*value).map_err(|_| invalid(format!("{kind}: {value} is negative")))?;
                if resources.generic.insert(kind.clone(), count).is_some() {
                    return Err(invalid(format!("{kind} is listed more than once")));
                }
            }
            (None, Some(NamedResource { kind, value })) => {
                resources
                    .named
                    .entry(kind.clone())
                    .or_default()
                    .insert(value.clone());
            }
            _ => {
                return Err(invalid(
                    "set either DiscreteResourceSpec or NamedResourceSpec".to_owned(),
                ));
            }
        }
    }
    Ok(resources)
}

/// Converts a service's generic resource reservations to their API representation.
pub fn show_reserved(resources: &Resources) -> Vec<GenericResource> {
    let counted = resources
        .generic
        .iter()
        .map(|(kind, count)| discrete(kind, *count));
    let named = resources.named.iter();
    counted
        .chain(named.flat_map(|(kind, names)| names.iter().map(|name| GenericResource::named(kind, name))))
        .collect()
}

/// Converts the generic resources of a node or a task to their API representation.
pub fn show(amounts: &BTreeMap<String, GenericAmount>) -> Vec<GenericResource> {
    let entries = |(kind, amount): (&String, &GenericAmount)| match amount {
        GenericAmount::Discrete(count) => vec![discrete(kind, *count)],
        GenericAmount::Named(names) => names
            .iter()
            .map(|name| GenericResource::named(kind, name))
            .collect(),
    };
    amounts.iter().flat_map(entries).collect()
}

fn discrete(kind: &str, count: u64) -> GenericResource {
    GenericResource::discrete(kind, i64::try_from(count).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generic_resources_convert_to_api_format() {
        let given = vec![
            GenericResource::discrete("gpu", 2),
            GenericResource::discrete("ssd", 1),
            GenericResource::named("gpu", "a"),
        ];
        assert_eq!(
            show_reserved(&reserve(Resources::default(), &given).unwrap()),
            given
        );
        let has = [
            (
                "gpu".to_owned(),
                GenericAmount::Named(["a".to_owned(), "b".to_owned()].into()),
            ),
            ("ssd".to_owned(), GenericAmount::Discrete(3)),
        ];
        let shown = serde_json::to_value(show(&has.into())).unwrap();
        let expected = serde_json::json!([
            {"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}},
            {"NamedResourceSpec": {"Kind": "gpu", "Value": "b"}},
            {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}},
        ]);
        assert_eq!(shown, expected);
    }

    #[test]
    fn invalid_generic_resource_reservations_are_rejected() {
        let cases = [
            (vec![GenericResource::default()], "[0]: set either"),
            (
                vec![GenericResource::discrete("gpu", -1)],
                "[0]: gpu: -1 is negative",
            ),
            (
                vec![
                    GenericResource::discrete("gpu", 1),
                    GenericResource::discrete("gpu", 1),
                ],
                "[1]: gpu is listed",
            ),
        ];
        for (wire, suffix) in cases {
            let message = reserve(Resources::default(), &wire).unwrap_err().to_string();
            assert!(message.contains(&format!("{FIELD}{suffix}")), "{message}");
        }
    }
}
