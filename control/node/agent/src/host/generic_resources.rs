//! Parses this node's generic resources. `gpu=UUID1` declares a named resource, and `ssd=2` declares a number of
//! interchangeable resources.

use std::collections::BTreeMap;

use mesh_model::spec::GenericAmount;

/// Parses `KIND=NAME` and `KIND=NUMBER` entries. A kind can have several names or a single number.
///
/// On failure, returns the invalid entry and the reason.
pub fn parse(given: &[String]) -> Result<BTreeMap<String, GenericAmount>, (String, String)> {
    let mut amounts: BTreeMap<String, GenericAmount> = BTreeMap::new();
    for text in given {
        let wrong = |reason: &str| (text.clone(), reason.to_owned());
        let (kind, value) = text
            .split_once('=')
            .ok_or_else(|| wrong("expected KIND=NAME or KIND=NUMBER"))?;
        let (kind, value) = (kind.trim(), value.trim());
        if !is_kind(kind) {
            return Err(wrong(
                "the kind must consist of 1 to 64 letters, digits, '-', '_' or '.'",
            ));
        }
        if !is_name(value) {
            return Err(wrong(
                "the name must be 1 to 256 characters long, without spaces, ',' or '='",
            ));
        }
        let amount = value.parse().map(GenericAmount::Discrete);
        let amount = amount.unwrap_or_else(|_| GenericAmount::Named([value.to_owned()].into()));
        match (amounts.get_mut(kind), amount) {
            (None, amount) => drop(amounts.insert(kind.to_owned(), amount)),
            (Some(GenericAmount::Named(names)), GenericAmount::Named(more)) => names.extend(more),
            _ => {
                return Err(wrong(
                    "this kind of resource is already defined; use either one KIND=NUMBER entry or any \
                     number of KIND=NAME entries",
                ));
            }
        }
    }
    Ok(amounts)
}

/// Returns the environment variables for a task's generic resources in Docker's format, such as
/// `DOCKER_RESOURCE_GPU=UUID1,UUID2`.
pub fn environment(given: &BTreeMap<String, GenericAmount>) -> impl Iterator<Item = String> {
    given.iter().map(|(kind, amount)| {
        let value = match amount {
            GenericAmount::Discrete(pieces) => pieces.to_string(),
            GenericAmount::Named(names) => names.iter().map(String::as_str).collect::<Vec<_>>().join(","),
        };
        format!("DOCKER_RESOURCE_{}={value}", kind.to_uppercase())
    })
}

fn is_kind(text: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=64).contains(&text.len()) && text.bytes().all(inner)
}

fn is_name(text: &str) -> bool {
    let outer =
        |character: char| character.is_whitespace() || character.is_control() || ",=".contains(character);
    (1..=256).contains(&text.len()) && !text.contains(outer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &[&str]) -> Result<BTreeMap<String, GenericAmount>, (String, String)> {
        parse(&given.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn generic_resources_are_parsed_as_names_or_counts() {
        let amounts = read(&["gpu=UUID1", " gpu = UUID2", "ssd=2"]).unwrap();
        let names = ["UUID1".to_owned(), "UUID2".to_owned()].into();
        assert_eq!(amounts["gpu"], GenericAmount::Named(names));
        assert_eq!(amounts["ssd"], GenericAmount::Discrete(2));
        let variables: Vec<_> = environment(&amounts).collect();
        assert_eq!(
            variables,
            ["DOCKER_RESOURCE_GPU=UUID1,UUID2", "DOCKER_RESOURCE_SSD=2"]
        );
    }

    #[test]
    fn invalid_generic_resources_are_rejected() {
        for given in [
            &["gpu"][..],
            &["=1"],
            &["gpu="],
            &["g u=1"],
            &["ssd=1", "ssd=2"],
            &["ssd=1", "ssd=a"],
        ] {
            let (text, reason) = read(given).unwrap_err();
            assert_eq!(text, given[given.len() - 1]);
            assert!(!reason.is_empty());
        }
    }
}
