//! Reservations of generic resources, such as `gpu=2`.

use mesh_api::engine::generic::GenericResource;
use mesh_api::engine::service::ServiceSpec;

/// Parses `KIND=COUNT` or `KIND=NAME`. Fails if a part is empty or the count is not positive.
pub fn reservation(text: &str) -> Result<GenericResource, String> {
    let expected =
        || format!("invalid generic resource {text:?}: expected KIND=COUNT or KIND=NAME, such as gpu=2");
    let (kind, value) = text
        .split_once('=')
        .filter(|(kind, _)| !kind.is_empty())
        .ok_or_else(expected)?;
    match value.parse::<i64>() {
        Ok(count @ 1..) => Ok(GenericResource::discrete(kind, count)),
        Err(_) if !value.is_empty() => Ok(GenericResource::named(kind, value)),
        _ => Err(expected()),
    }
}

/// Adds reservations to the spec, replacing any existing reservation of the same kind.
pub fn add(spec: &mut ServiceSpec, added: &[GenericResource]) {
    if added.is_empty() {
        return;
    }
    let kinds: Vec<String> = added.iter().map(|new| kind(new).to_owned()).collect();
    remove(spec, &kinds);
    reserved(spec).extend(added.iter().cloned());
}

/// Removes the reservations of the given kinds from the spec.
pub fn remove(spec: &mut ServiceSpec, kinds: &[String]) {
    if !kinds.is_empty() {
        reserved(spec).retain(|known| !kinds.iter().any(|gone| gone == kind(known)));
    }
}

fn reserved(spec: &mut ServiceSpec) -> &mut Vec<GenericResource> {
    let resources = spec.task_template.resources.get_or_insert_default();
    &mut resources.reservations.get_or_insert_default().generic_resources
}

fn kind(resource: &GenericResource) -> &str {
    let named = resource
        .named_resource_spec
        .as_ref()
        .map(|named| named.kind.as_str());
    let discrete = resource
        .discrete_resource_spec
        .as_ref()
        .map(|discrete| discrete.kind.as_str());
    discrete.or(named).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generic_resource_needs_kind_and_positive_count_or_name() {
        assert_eq!(reservation("gpu=2"), Ok(GenericResource::discrete("gpu", 2)));
        assert_eq!(
            reservation("gpu=UUID1"),
            Ok(GenericResource::named("gpu", "UUID1"))
        );
        for bad in ["gpu", "=2", "gpu=", "gpu=0", "gpu=-1"] {
            assert!(reservation(bad).unwrap_err().contains("KIND=COUNT"), "{bad}");
        }
    }

    #[test]
    fn new_reservation_replaces_existing_one_of_same_kind() {
        let mut spec = ServiceSpec::default();
        add(
            &mut spec,
            &[
                GenericResource::discrete("gpu", 1),
                GenericResource::discrete("ssd", 1),
            ],
        );
        add(&mut spec, &[GenericResource::discrete("gpu", 4)]);
        remove(&mut spec, &["ssd".to_owned()]);
        assert_eq!(reserved(&mut spec), &[GenericResource::discrete("gpu", 4)]);
    }

    #[test]
    fn spec_is_unchanged_if_no_generic_resources_are_added_or_removed() {
        let mut spec = ServiceSpec::default();
        add(&mut spec, &[]);
        remove(&mut spec, &[]);
        assert_eq!(spec, ServiceSpec::default());
    }
}
