//! Parses `--network`.

use mesh_api::engine::service::NetworkAttachment;

use super::ValueError;

/// Parses a network attachment of the form `NAME` or `name=NAME,alias=ALIAS`. Fails if the name is missing or a field
/// is unknown.
pub fn network(text: &str) -> Result<NetworkAttachment, ValueError> {
    let invalid = |error: ValueError| error.in_flag("--network", text);
    let mut attachment = NetworkAttachment::default();
    if text.contains('=') {
        for (name, value) in super::fields(text).map_err(invalid)? {
            match name {
                "name" => value.clone_into(&mut attachment.target),
                "alias" => attachment.aliases.push(value.to_owned()),
                other => {
                    return Err(invalid(ValueError::UnknownField {
                        name: other.to_owned(),
                        expected: "name or alias",
                    }));
                }
            }
        }
    } else {
        text.clone_into(&mut attachment.target);
    }
    if attachment.target.is_empty() {
        return Err(invalid(ValueError::Rule("the network name is missing")));
    }
    Ok(attachment)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_flag_accepts_name_and_optional_aliases() {
        assert_eq!(network("back").unwrap().target, "back");
        let attachment = network("name=back,alias=api,alias=www").unwrap();
        assert_eq!(
            (attachment.target.as_str(), attachment.aliases),
            ("back", vec!["api".to_owned(), "www".to_owned()])
        );
        for bad in ["", "alias=x", "name=", "name=a,driver-opt=x", "name=a,b"] {
            assert!(network(bad).is_err(), "{bad}");
        }
    }
}
