//! Options that extend or restrict a task's access to its node.
//!
//! A client sets them with container labels or with Docker's `Privileges` field. The labels stay in the stored
//! spec. The API therefore returns each setting in the form that the client used, and the client can send the spec back
//! unchanged.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_api::engine::container_spec::{AppArmorOptions, Privileges, SeccompOptions, SelinuxContext};
use mesh_api::engine::is_empty_value;
use mesh_api::label::{
    APPARMOR, ContainerValues, NO_NEW_PRIVILEGES, SECCOMP, SELINUX, SELINUX_IN_FIELD, ValueError,
};
use mesh_model::spec::{ContainerSpec, Labels, Seccomp, SecurityOptions};

use super::ConvertError;

const FIELD: &str = "TaskTemplate.ContainerSpec";
const UNCONFINED: &str = "unconfined";

/// Sets the options of `container` from the `values` of its labels and from Docker's `Privileges` field.
///
/// Fails if a value is malformed or unsupported. Seccomp, `AppArmor` and no-new-privileges can each be configured by a
/// label or in `privileges`, and using both for one setting is an error. Default values in `privileges` never conflict
/// with a label.
pub fn apply(
    container: &mut ContainerSpec,
    values: &ContainerValues,
    privileges: Option<&Privileges>,
) -> Result<(), ConvertError> {
    let ContainerSpec { labels, options, .. } = container;
    let given = privileges
        .map(|wire| read_privileges(wire, labels))
        .transpose()?
        .unwrap_or_default();
    let has_seccomp = given.seccomp != Seccomp::Default;
    let in_field = [
        (NO_NEW_PRIVILEGES, given.no_new_privileges),
        (SECCOMP, has_seccomp),
        (APPARMOR, given.apparmor_profile.is_some()),
    ];
    if let Some((key, _)) = in_field
        .iter()
        .find(|(key, is_set)| *is_set && labels.contains_key(*key))
    {
        return Err(ConvertError::field(
            format!("{FIELD}.Labels[{key}]"),
            "this setting is also specified in the Privileges field; remove either the label or the field",
        ));
    }
    options.privileged = values.privileged;
    options.devices.clone_from(&values.devices);
    options.shm_size_bytes = values.shm_size_bytes;
    // SELinux has no option. The Docker runtime reads the label, and the native runtime does not use SELinux.
    options.security = SecurityOptions {
        no_new_privileges: given.no_new_privileges || values.no_new_privileges,
        seccomp: if has_seccomp {
            given.seccomp
        } else {
            values.seccomp.clone()
        },
        apparmor_profile: given.apparmor_profile.or_else(|| values.apparmor_profile.clone()),
    };
    Ok(())
}

/// Returns the security settings of `container` as Docker's `Privileges` field. Settings that were specified with
/// container labels are omitted.
pub fn show(container: &ContainerSpec) -> Option<Privileges> {
    let security = &container.options.security;
    let unlabelled = |label: &str| !container.labels.contains_key(label);
    let seccomp = match &security.seccomp {
        Seccomp::Default => None,
        Seccomp::Unconfined => Some((UNCONFINED, String::new())),
        Seccomp::Custom(profile) => Some(("custom", STANDARD.encode(profile))),
    };
    let apparmor_disabled = security.apparmor_profile.is_some() && unlabelled(APPARMOR);
    let shown = Privileges {
        seccomp: seccomp
            .filter(|_| unlabelled(SECCOMP))
            .map(|(mode, profile)| SeccompOptions {
                mode: mode.to_owned(),
                profile,
            }),
        app_armor: apparmor_disabled.then(|| AppArmorOptions {
            mode: "disabled".to_owned(),
        }),
        selinux_context: (!unlabelled(SELINUX_IN_FIELD)).then(|| SelinuxContext {
            disable: true,
            ..SelinuxContext::default()
        }),
        no_new_privileges: security.no_new_privileges && unlabelled(NO_NEW_PRIVILEGES),
        ..Privileges::default()
    };
    (shown != Privileges::default()).then_some(shown)
}

/// Removes the labels that were added to store `Privileges.SELinuxContext`.
pub fn without_stored_settings(mut labels: Labels) -> Labels {
    if labels.remove(SELINUX_IN_FIELD).is_some() {
        labels.remove(SELINUX);
    }
    labels
}

/// Converts Docker's `Privileges` field into security options. If the field disables SELinux labelling, that setting is
/// stored as a container label in `labels`.
fn read_privileges(wire: &Privileges, labels: &mut Labels) -> Result<SecurityOptions, ConvertError> {
    let field = |name: &str| format!("{FIELD}.Privileges.{name}");
    if wire
        .credential_spec
        .as_ref()
        .is_some_and(|spec| !is_empty_value(spec))
    {
        return Err(ConvertError::unsupported(
            field("CredentialSpec"),
            "credential specs are only available on Windows; omit the field",
        ));
    }
    match &wire.selinux_context {
        Some(SelinuxContext { disable: true, .. }) => {
            labels
                .entry(SELINUX.to_owned())
                .or_insert_with(|| "disable".to_owned());
            labels.insert(SELINUX_IN_FIELD.to_owned(), String::new());
        }
        Some(context) if *context != SelinuxContext::default() => {
            return Err(ConvertError::unsupported(
                field("SELinuxContext"),
                ValueError::Selinux.to_string(),
            ));
        }
        _ => {}
    }
    let seccomp = wire
        .seccomp
        .as_ref()
        .map(read_seccomp)
        .transpose()?
        .unwrap_or_default();
    let apparmor_profile = match wire.app_armor.as_ref().map_or("", |options| &options.mode) {
        "" | "default" => None,
        "disabled" => Some(UNCONFINED.to_owned()),
        _ => {
            return Err(ConvertError::field(
                field("AppArmor.Mode"),
                "expected default or disabled",
            ));
        }
    };
    Ok(SecurityOptions {
        no_new_privileges: wire.no_new_privileges,
        seccomp,
        apparmor_profile,
    })
}

fn read_seccomp(wire: &SeccompOptions) -> Result<Seccomp, ConvertError> {
    let invalid = |reason: &str| ConvertError::field(format!("{FIELD}.Privileges.Seccomp"), reason);
    match wire.mode.as_str() {
        "custom" => {
            let bytes = STANDARD
                .decode(&wire.profile)
                .map_err(|_| invalid("the profile is not valid base64"))?;
            let profile =
                std::str::from_utf8(&bytes).map_err(|_| invalid("the profile is not valid UTF-8"))?;
            Seccomp::custom(profile).map_err(|error| invalid(&error.to_string()))
        }
        _ if !wire.profile.is_empty() => Err(invalid("Profile is allowed only if Mode is custom")),
        "" | "default" => Ok(Seccomp::Default),
        UNCONFINED => Ok(Seccomp::Unconfined),
        _ => Err(invalid("expected Mode to be default, unconfined or custom")),
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;
    use mesh_api::engine::container_spec::ContainerSpec as WireContainer;
    use mesh_api::label::{DEVICES, PRIVILEGED, SHM_SIZE};
    use serde_json::{Value, json};

    use super::*;
    use crate::container;

    const PROFILE: &str = r#"{"defaultAction":"SCMP_ACT_ALLOW"}"#;

    fn wire(labels: &Value, privileges: &Value) -> WireContainer {
        let body = json!({"Image": "a:1", "Labels": labels, "Privileges": privileges});
        decode(body.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn security_option_labels_round_trip() {
        let labels = json!({
            PRIVILEGED: "on", SHM_SIZE: "1g", NO_NEW_PRIVILEGES: "true", SECCOMP: PROFILE, APPARMOR: "web",
            SELINUX: "disable", DEVICES: "/dev/a,/dev/b:r, /dev/c:/dev/d,/dev/e:/dev/f:rw",
        });
        let given = wire(&labels, &Value::Null);
        let spec = container::container(&given).unwrap();
        let options = &spec.options;
        assert_eq!(
            (options.privileged, options.shm_size_bytes),
            (true, Some(1 << 30))
        );
        let seccomp = Seccomp::Custom(PROFILE.to_owned());
        let apparmor_profile = Some("web".to_owned());
        assert_eq!(
            options.security,
            SecurityOptions {
                no_new_privileges: true,
                seccomp,
                apparmor_profile
            }
        );
        let devices = options.devices.iter();
        let devices = devices.map(|it| format!("{} {} {}", it.host_path, it.container_path, it.permissions));
        assert_eq!(
            devices.collect::<Vec<_>>(),
            [
                "/dev/a /dev/a rwm",
                "/dev/b /dev/b r",
                "/dev/c /dev/d rwm",
                "/dev/e /dev/f rw"
            ]
        );
        assert_eq!(container::show(&spec), given);
    }

    #[test]
    fn privileges_are_converted_to_security_options_and_back() {
        let seccomp = json!({"Mode": "custom", "Profile": STANDARD.encode(PROFILE)});
        let privileges =
            json!({"NoNewPrivileges": true, "Seccomp": seccomp, "AppArmor": {"Mode": "disabled"}});
        let given = wire(&json!({}), &privileges);
        let spec = container::container(&given).unwrap();
        let seccomp = Seccomp::Custom(PROFILE.to_owned());
        let apparmor_profile = Some(UNCONFINED.to_owned());
        assert_eq!(
            spec.options.security,
            SecurityOptions {
                no_new_privileges: true,
                seccomp,
                apparmor_profile
            }
        );
        assert_eq!(container::show(&spec), given);
    }

    #[test]
    fn option_that_disables_selinux_is_stored_as_container_label() {
        let spec =
            container::container(&wire(&json!({}), &json!({"SELinuxContext": {"Disable": true}}))).unwrap();
        assert_eq!(spec.labels[mesh_model::label::SELINUX], "disable");
        let shown = container::show(&spec);
        assert!(shown.labels.is_empty());
        assert_eq!(container::container(&shown).unwrap(), spec);
    }

    #[test]
    fn error_for_invalid_setting_includes_field_name() {
        let none = Value::Null;
        for (labels, privileges, message) in [
            (
                json!({PRIVILEGED: "yes"}),
                none.clone(),
                "[mesh.privileged]: expected \"on\" or \"off\"",
            ),
            (
                json!({SHM_SIZE: "-1"}),
                none.clone(),
                "[mesh.shm-size]: \"-1\" is not a valid size",
            ),
            (
                json!({SHM_SIZE: "99999999999999g"}),
                none.clone(),
                "is not a valid size",
            ),
            (
                json!({SECCOMP: "{}"}),
                none.clone(),
                "seccomp]: a seccomp profile must be",
            ),
            (
                json!({SELINUX: "type:spc_t"}),
                none.clone(),
                "label]: SELinux labels can be disabled but not set",
            ),
            (
                json!({"mesh.security-opt.systempaths": "unconfined"}),
                none.clone(),
                "is not supported",
            ),
            (
                json!({NO_NEW_PRIVILEGES: "off"}),
                json!({"NoNewPrivileges": true}),
                "is also specified in",
            ),
            (
                none.clone(),
                json!({"SELinuxContext": {"Type": "spc_t"}}),
                "SELinuxContext is not supported",
            ),
            (
                none.clone(),
                json!({"Seccomp": {"Mode": "custom"}}),
                "Seccomp: a seccomp profile must be",
            ),
            (
                none.clone(),
                json!({"Seccomp": {"Profile": "e30="}}),
                "Seccomp: Profile is allowed only if",
            ),
            (
                none.clone(),
                json!({"AppArmor": {"Mode": "strict"}}),
                "AppArmor.Mode: expected default",
            ),
        ] {
            let error = container::container(&wire(&labels, &privileges))
                .unwrap_err()
                .to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
