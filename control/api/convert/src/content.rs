//! Converts secrets and configs, and the references that services make to them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_api::decode::decode_value;
use mesh_api::engine::container_spec::Driver;
use mesh_api::engine::content::{
    Base64, ConfigReference as WireConfigReference, Content as WireContent, ContentSpec as WireSpec,
    FileTarget as WireFile, SecretReference as WireSecretReference,
};
use mesh_api::engine::is_empty_value;
use mesh_core::store::ContentKind;
use mesh_model::content::{Content, ContentSpec, Data};
use mesh_model::id::Id;
use mesh_model::label;
use mesh_model::spec::{ConfigReference, FileTarget, SecretReference};
use mesh_model::template::{Context, Sources};
use serde_json::{Value, json};

use super::ConvertError;
use super::{labels, time_text};

/// Name of Docker's only template driver.
const TEMPLATE_DRIVER: &str = "golang";

/// Validates and converts the spec of a new secret or config. Fails if a field is invalid or unsupported.
pub fn spec(wire: &WireSpec) -> Result<ContentSpec, ConvertError> {
    let is_template = is_template(wire)?;
    let name = wire.name.parse().map_err(rule)?;
    let mut labels = labels::<label::ContentValues>("Labels", &wire.labels)?.to_map();
    let data = data(wire.data.as_ref())?.unwrap_or_default();
    if is_template {
        check_template(&data)?;
        labels.insert(label::TEMPLATE.to_owned(), TEMPLATE_DRIVER.to_owned());
    }
    Ok(ContentSpec { name, labels, data })
}

/// Returns the labels and data of a request to update a secret or config. Only labels can change. The data is returned
/// so that the caller can check that it is unchanged.
pub fn update(wire: &WireSpec) -> Result<(mesh_model::spec::Labels, Option<Data>), ConvertError> {
    let mut labels = labels::<label::ContentValues>("Labels", &wire.labels)?.to_map();
    if is_template(wire)? {
        labels.insert(label::TEMPLATE.to_owned(), TEMPLATE_DRIVER.to_owned());
    }
    Ok((labels, data(wire.data.as_ref())?))
}

/// Converts `error` to a `ConvertError::Rule`, which keeps the message as it is and adds no field name.
fn rule(error: impl std::fmt::Display) -> ConvertError {
    ConvertError::Rule {
        message: error.to_string(),
    }
}

/// Returns whether the data is a Go template. Fails if a secret driver or another template driver is requested.
fn is_template(wire: &WireSpec) -> Result<bool, ConvertError> {
    let is_set = |value: &Option<Value>| value.as_ref().is_some_and(|value| !is_empty_value(value));
    if is_set(&wire.driver) {
        return Err(ConvertError::unsupported(
            "Driver",
            "secrets are always stored in the cluster; omit the driver",
        ));
    }
    let is_golang =
        |driver: &Value| decode_value::<Driver>(driver.clone()).is_ok_and(|it| it.name == TEMPLATE_DRIVER);
    match wire.templating.as_ref().filter(|value| !is_empty_value(value)) {
        None => Ok(false),
        Some(driver) if is_golang(driver) => Ok(true),
        Some(_) => Err(ConvertError::unsupported(
            "Templating",
            "the only template driver is golang",
        )),
    }
}

/// Renders a template with placeholder values, so that errors are reported at creation and not when a task starts.
fn check_template(data: &Data) -> Result<(), ConvertError> {
    let text = str::from_utf8(data.expose());
    let text = text.map_err(|_| ConvertError::field("Data", "a template must be valid UTF-8"))?;
    let rendered = Context::validation().render_content(text, Sources::new());
    rendered
        .map(drop)
        .map_err(|error| ConvertError::template("Data", &error))
}

/// Decodes base64 data. The error never includes the data, which may be secret.
fn data(wire: Option<&Base64>) -> Result<Option<Data>, ConvertError> {
    let Some(Base64(text)) = wire else { return Ok(None) };
    match STANDARD.decode(text) {
        Ok(bytes) => Ok(Some(Data::new(bytes))),
        Err(_) => Err(ConvertError::field(
            "Data",
            "expected base64 (RFC 4648, with padding)",
        )),
    }
}

/// Converts a secret or config to its API representation. The data is included only for configs.
pub fn show<K: ContentKind>(content: &Content<K>) -> WireContent {
    let data = K::READABLE.then(|| Base64(STANDARD.encode(content.spec.data.expose())));
    let mut labels = content.spec.labels.clone();
    let driver = labels.remove(label::TEMPLATE);
    WireContent {
        id: content.id.to_string(),
        version: mesh_api::engine::Version {
            index: content.meta.version,
        },
        created_at: time_text(content.meta.created_at),
        updated_at: time_text(content.meta.updated_at),
        spec: WireSpec {
            name: content.spec.name.to_string(),
            labels,
            data,
            templating: driver.map(|driver| json!({"Name": driver})),
            ..WireSpec::default()
        },
    }
}

/// Converts a service's secret references. Fails if an ID is malformed, or if a name or file target is missing.
pub fn secrets(field: &str, wire: &[WireSecretReference]) -> Result<Vec<SecretReference>, ConvertError> {
    let read = |(at, wire): (usize, &WireSecretReference)| {
        let field = format!("{field}[{at}]");
        let file = file(&field, wire.file.as_ref())?;
        Ok(SecretReference {
            secret: reference(&field, "SecretID", &wire.secret_id)?,
            name: required_name(&field, "SecretName", &wire.secret_name)?,
            file,
        })
    };
    wire.iter().enumerate().map(read).collect()
}

/// Converts a service's config references. Fails if an ID is malformed, a name or file target is missing, or `Runtime`
/// is set.
pub fn configs(field: &str, wire: &[WireConfigReference]) -> Result<Vec<ConfigReference>, ConvertError> {
    let read = |(at, wire): (usize, &WireConfigReference)| {
        let field = format!("{field}[{at}]");
        if wire.runtime.as_ref().is_some_and(|value| !value.is_null()) {
            return Err(ConvertError::unsupported(
                format!("{field}.Runtime"),
                "runtime configs are only available on Windows; use a file target",
            ));
        }
        Ok(ConfigReference {
            config: reference(&field, "ConfigID", &wire.config_id)?,
            name: required_name(&field, "ConfigName", &wire.config_name)?,
            file: file(&field, wire.file.as_ref())?,
        })
    };
    wire.iter().enumerate().map(read).collect()
}

fn reference<K>(field: &str, part: &str, text: &str) -> Result<Id<K>, ConvertError> {
    text.parse().map_err(|error: mesh_model::id::ParseIdError| {
        ConvertError::field(format!("{field}.{part}"), error.to_string())
    })
}

fn required_name(field: &str, part: &str, text: &str) -> Result<String, ConvertError> {
    match text {
        "" => Err(ConvertError::field(
            format!("{field}.{part}"),
            "the name must not be empty",
        )),
        name => Ok(name.to_owned()),
    }
}

fn file(field: &str, wire: Option<&WireFile>) -> Result<FileTarget, ConvertError> {
    let Some(wire) = wire else {
        return Err(ConvertError::field(
            format!("{field}.File"),
            "a file target is required",
        ));
    };
    let owner = |text: &str| {
        if text.is_empty() {
            "0".to_owned()
        } else {
            text.to_owned()
        }
    };
    Ok(FileTarget {
        path: wire.name.clone(),
        uid: owner(&wire.uid),
        gid: owner(&wire.gid),
        mode: wire.mode,
    })
}

/// Converts secret references to their API representation.
pub fn show_secrets(secrets: &[SecretReference]) -> Vec<WireSecretReference> {
    let show = |reference: &SecretReference| WireSecretReference {
        file: Some(show_file(&reference.file)),
        secret_id: reference.secret.to_string(),
        secret_name: reference.name.clone(),
    };
    secrets.iter().map(show).collect()
}

/// Converts config references to their API representation.
pub fn show_configs(configs: &[ConfigReference]) -> Vec<WireConfigReference> {
    let show = |reference: &ConfigReference| WireConfigReference {
        file: Some(show_file(&reference.file)),
        runtime: None,
        config_id: reference.config.to_string(),
        config_name: reference.name.clone(),
    };
    configs.iter().map(show).collect()
}

fn show_file(file: &FileTarget) -> WireFile {
    WireFile {
        name: file.path.clone(),
        uid: file.uid.clone(),
        gid: file.gid.clone(),
        mode: file.mode,
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    fn error_message<T: std::fmt::Debug>(outcome: Result<T, ConvertError>) -> String {
        outcome.expect_err("the request should be rejected").to_string()
    }

    #[test]
    fn secret_create_request_from_docker_cli_is_parsed() {
        let body = br#"{"Name":"key","Labels":{"a":"b"},"Data":"AAEC/w=="}"#;
        let read = spec(&decode(body).unwrap()).unwrap();
        assert_eq!(
            (read.name.as_str(), read.data.expose()),
            ("key", &[0, 1, 2, 255][..])
        );
        assert_eq!(read.labels["a"], "b");
        let none: WireSpec = decode(br#"{"Name":"key","Labels":null,"Data":null}"#).unwrap();
        assert!(spec(&none).unwrap().data.is_empty());
        assert_eq!(update(&none).unwrap().1, None);
    }

    #[test]
    fn error_for_invalid_secret_does_not_reveal_its_data() {
        for (body, message) in [
            (
                r#"{"Name":"key","Data":"aHVudGVyMg"}"#,
                "invalid value for Data: expected base64 (RFC 4648, with padding)",
            ),
            (
                r#"{"Name":"key","Driver":{"Name":"vault"}}"#,
                "Driver is not supported: secrets are always stored in the cluster; omit the driver",
            ),
            (
                r#"{"Name":"key","Templating":{"Name":"jinja"}}"#,
                "Templating is not supported: the only template driver is golang",
            ),
            (r#"{"Name":""}"#, "name must be provided"),
            (
                r#"{"Name":"a/b"}"#,
                "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]",
            ),
        ] {
            assert_eq!(
                error_message(spec(&decode(body.as_bytes()).unwrap())),
                message,
                "{body}"
            );
        }
    }

    #[test]
    fn config_template_is_validated_at_creation() {
        let wire = |text: &str| {
            let data = STANDARD.encode(text);
            let body = json!({"Name": "app", "Data": data, "Templating": {"Name": "golang"}});
            decode::<WireSpec>(body.to_string().as_bytes()).unwrap()
        };
        let read = spec(&wire("{{.Task.Slot}} {{secret \"key\"}}")).unwrap();
        assert!(read.view().is_template);
        let config = mesh_model::content::Config {
            id: Id::from_bits(1),
            meta: mesh_model::object::Meta::default(),
            spec: read,
        };
        let shown = show(&config).spec;
        assert_eq!(
            (shown.templating, shown.labels.len()),
            (Some(json!({"Name": "golang"})), 0)
        );
        assert!(
            error_message(spec(&wire("{{if .Task}}")))
                .starts_with("invalid value for Data: template: an if, range")
        );
    }

    #[test]
    fn secret_and_config_references_round_trip() {
        let id = "0123456789abcdefghijklmno";
        let text = format!(
            r#"[{{"File":{{"Name":"key","UID":"1","GID":"2","Mode":256}},"SecretID":"{id}","SecretName":"k"}}]"#
        );
        let wire: Vec<WireSecretReference> = serde_json::from_str(&text).unwrap();
        assert_eq!(show_secrets(&secrets("Secrets", &wire).unwrap()), wire);
        let text = format!(
            r#"[{{"File":{{"Name":"/app","UID":"0","GID":"0","Mode":292}},"ConfigID":"{id}","ConfigName":"c"}}]"#
        );
        let wire: Vec<WireConfigReference> = serde_json::from_str(&text).unwrap();
        assert_eq!(show_configs(&configs("Configs", &wire).unwrap()), wire);
    }

    #[test]
    fn error_for_invalid_config_reference_includes_field_name() {
        let id = "0123456789abcdefghijklmno".to_owned();
        let file = Some(WireFile {
            name: "a".to_owned(),
            ..WireFile::default()
        });
        let good = WireConfigReference {
            file,
            runtime: None,
            config_id: id.clone(),
            config_name: "c".to_owned(),
        };
        let one = |wire: WireConfigReference| error_message(configs("Configs", &[wire]));
        for (wire, message) in [
            (
                WireConfigReference {
                    file: None,
                    ..good.clone()
                },
                "invalid value for Configs[0].File: a file target is",
            ),
            (
                WireConfigReference {
                    config_name: String::new(),
                    ..good.clone()
                },
                "invalid value for Configs[0].ConfigName: ",
            ),
            (
                WireConfigReference {
                    config_id: "x".to_owned(),
                    ..good.clone()
                },
                "invalid value for Configs[0].ConfigID: ",
            ),
            (
                WireConfigReference {
                    runtime: Some(serde_json::json!({})),
                    ..good.clone()
                },
                "Configs[0].Runtime is not supported: ",
            ),
        ] {
            let error_message = one(wire);
            assert!(error_message.starts_with(message), "{error_message}");
        }
        let owners = configs("Configs", &[good]).unwrap();
        assert_eq!(
            (owners[0].file.uid.as_str(), owners[0].file.gid.as_str()),
            ("0", "0")
        );
    }
}
