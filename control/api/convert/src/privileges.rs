//! Options that extend or restrict a task's access to its node.
//!
//! A client sets them with the [`container_labels`] or with Docker's `Privileges` field. The labels stay in the stored
//! spec. The API therefore returns each setting in the form that the client used, and the client can send the spec back
//! unchanged.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_api::container_labels::{
    self, APPARMOR, DEVICES, NO_NEW_PRIVILEGES, PRIVILEGED, SECCOMP, SELINUX, SHM_SIZE,
};
use mesh_api::engine::container_spec::{AppArmorOptions, Privileges, SeccompOptions, SelinuxContext};
use mesh_api::engine::is_empty_value;
use mesh_core::spec::{ContainerSpec, Device, Labels, Seccomp, SecurityOptions};

use super::ConvertError;

const FIELD: &str = "TaskTemplate.ContainerSpec";
/// Internal label that marks a container spec in which the client disabled SELinux with the `Privileges` field. The API
/// then reports the setting in that field.
const SELINUX_IN_FIELD: &str = "mesh.selinux-in-privileges";
const UNCONFINED: &str = "unconfined";
const SELINUX_UNSUPPORTED: &str = "SELinux labels can be disabled but not set";

/// Sets the options of `container` from its labels and from Docker's `Privileges` field.
///
/// Fails if a value is malformed or unsupported. Seccomp, `AppArmor` and no-new-privileges can each be configured by a
/// label or in `privileges`, and using both for one setting is an error. Default values in `privileges` never conflict
/// with a label.
pub fn apply(container: &mut ContainerSpec, privileges: Option<&Privileges>) -> Result<(), ConvertError> {
    let ContainerSpec { labels, options, .. } = container;
    labels.remove(SELINUX_IN_FIELD);
    if let Some(privileges) = privileges {
        options.security = read_privileges(privileges, labels)?;
    }
    let given = options.security.clone();
    for key in container_labels::ALL {
        let Some(value) = labels.get(key) else { continue };
        let invalid = |reason: &str| ConvertError::field(format!("{FIELD}.Labels[{key}]"), reason);
        let security = &mut options.security;
        match key {
            PRIVILEGED => options.privileged = parse_switch(value).map_err(invalid)?,
            DEVICES => options.devices = value.split(',').filter_map(device).collect(),
            SHM_SIZE => options.shm_size_bytes = size(value).map_err(invalid)?,
            NO_NEW_PRIVILEGES if !given.no_new_privileges => {
                security.no_new_privileges = parse_switch(value).map_err(invalid)?;
            }
            SECCOMP if given.seccomp == Seccomp::Default => {
                security.seccomp = match value.as_str() {
                    "builtin" => Seccomp::Default,
                    UNCONFINED => Seccomp::Unconfined,
                    profile => custom_seccomp(profile).map_err(invalid)?,
                };
            }
            APPARMOR if given.apparmor_profile.is_none() => security.apparmor_profile = Some(value.clone()),
            // This container label disables SELinux. Accept the label without changing `security`. The Docker runtime
            // reads the label directly, and the native runtime does not use SELinux.
            SELINUX if value == "disable" => {}
            SELINUX => return Err(invalid(SELINUX_UNSUPPORTED)),
            _ => {
                return Err(invalid(
                    "this setting is also specified in the Privileges field; remove either the label or \
                     the field",
                ));
            }
        }
    }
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
            .map(|(mode, profile)| SeccompOptions { mode: mode.to_owned(), profile }),
        app_armor: apparmor_disabled.then(|| AppArmorOptions { mode: "disabled".to_owned() }),
        selinux_context: (!unlabelled(SELINUX_IN_FIELD))
            .then(|| SelinuxContext { disable: true, ..SelinuxContext::default() }),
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
    if wire.credential_spec.as_ref().is_some_and(|spec| !is_empty_value(spec)) {
        return Err(ConvertError::unsupported(
            field("CredentialSpec"),
            "credential specs are only available on Windows; omit the field",
        ));
    }
    match &wire.selinux_context {
        Some(SelinuxContext { disable: true, .. }) => {
            labels.entry(SELINUX.to_owned()).or_insert_with(|| "disable".to_owned());
            labels.insert(SELINUX_IN_FIELD.to_owned(), String::new());
        }
        Some(context) if *context != SelinuxContext::default() => {
            return Err(ConvertError::unsupported(field("SELinuxContext"), SELINUX_UNSUPPORTED));
        }
        _ => {}
    }
    let seccomp = wire.seccomp.as_ref().map(read_seccomp).transpose();
    let apparmor_profile = match wire.app_armor.as_ref().map_or("", |options| &options.mode) {
        "" | "default" => None,
        "disabled" => Some(UNCONFINED.to_owned()),
        _ => return Err(ConvertError::field(field("AppArmor.Mode"), "expected default or disabled")),
    };
    Ok(SecurityOptions {
        no_new_privileges: wire.no_new_privileges,
        seccomp: seccomp.map_err(|reason| ConvertError::field(field("Seccomp"), reason))?.unwrap_or_default(),
        apparmor_profile,
    })
}

fn read_seccomp(wire: &SeccompOptions) -> Result<Seccomp, &'static str> {
    match wire.mode.as_str() {
        "custom" => {
            let bytes = STANDARD.decode(&wire.profile).map_err(|_| "the profile is not valid base64")?;
            custom_seccomp(std::str::from_utf8(&bytes).map_err(|_| "the profile is not valid UTF-8")?)
        }
        _ if !wire.profile.is_empty() => Err("Profile is allowed only if Mode is custom"),
        "" | "default" => Ok(Seccomp::Default),
        UNCONFINED => Ok(Seccomp::Unconfined),
        _ => Err("expected Mode to be default, unconfined or custom"),
    }
}

fn custom_seccomp(profile: &str) -> Result<Seccomp, &'static str> {
    // Require `defaultAction`, because Docker applies no seccomp filter at all for an empty profile such as `{}`.
    match serde_json::from_str::<serde_json::Value>(profile) {
        Ok(json) if json["defaultAction"].is_string() => Ok(Seccomp::Custom(profile.to_owned())),
        _ => Err("a seccomp profile must be a JSON object with a defaultAction"),
    }
}

fn parse_switch(value: &str) -> Result<bool, &'static str> {
    match value {
        "on" | "true" => Ok(true),
        "off" | "false" => Ok(false),
        _ => Err("expected on or off"),
    }
}

/// Parses a size such as `512m`. As in Docker, zero selects the default.
fn size(value: &str) -> Result<Option<u64>, &'static str> {
    let lower = value.to_ascii_lowercase();
    let text = lower.strip_suffix('b').unwrap_or(&lower);
    let (number, shift) = [('k', 10), ('m', 20), ('g', 30)]
        .into_iter()
        .find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))
        .unwrap_or((text, 0));
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(1 << shift));
    let bytes = bytes.ok_or("expected a size such as 512m or 2g")?;
    Ok((bytes != 0).then_some(bytes))
}

/// Parses a device mapping of the form `HOST_PATH[:CONTAINER_PATH][:PERMISSIONS]`. Returns `None` if `text` is blank.
/// The paths and permissions are validated later, in `mesh-core`.
fn device(text: &str) -> Option<Device> {
    let text = Some(text.trim()).filter(|text| !text.is_empty())?;
    let (host_path, container_path, permissions) = match text.split_once(':') {
        None => (text, text, "rwm"),
        Some((host, rest)) => match rest.split_once(':') {
            Some((container, permissions)) => (host, container, permissions),
            None if rest.starts_with('/') => (host, rest, "rwm"),
            None => (host, host, rest),
        },
    };
    Some(Device {
        host_path: host_path.to_owned(),
        container_path: container_path.to_owned(),
        permissions: permissions.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;
    use mesh_api::engine::container_spec::ContainerSpec as WireContainer;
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
        assert_eq!((options.privileged, options.shm_size_bytes), (true, Some(1 << 30)));
        let seccomp = Seccomp::Custom(PROFILE.to_owned());
        let apparmor_profile = Some("web".to_owned());
        assert_eq!(options.security, SecurityOptions { no_new_privileges: true, seccomp, apparmor_profile });
        let devices = options.devices.iter();
        let devices = devices.map(|it| format!("{} {} {}", it.host_path, it.container_path, it.permissions));
        assert_eq!(
            devices.collect::<Vec<_>>(),
            ["/dev/a /dev/a rwm", "/dev/b /dev/b r", "/dev/c /dev/d rwm", "/dev/e /dev/f rw"]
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
            SecurityOptions { no_new_privileges: true, seccomp, apparmor_profile }
        );
        assert_eq!(container::show(&spec), given);
    }

    #[test]
    fn option_that_disables_selinux_is_stored_as_container_label() {
        let spec =
            container::container(&wire(&json!({}), &json!({"SELinuxContext": {"Disable": true}}))).unwrap();
        assert_eq!(spec.labels[mesh_core::label::SELINUX], "disable");
        let shown = container::show(&spec);
        assert!(shown.labels.is_empty());
        assert_eq!(container::container(&shown).unwrap(), spec);
    }

    #[test]
    fn error_for_invalid_setting_includes_field_name() {
        let none = Value::Null;
        for (labels, privileges, message) in [
            (json!({PRIVILEGED: "yes"}), none.clone(), "[mesh.privileged]: expected on or off"),
            (json!({SHM_SIZE: "-1"}), none.clone(), "[mesh.shm-size]: expected a size"),
            (json!({SHM_SIZE: "99999999999999g"}), none.clone(), "[mesh.shm-size]: expected a size"),
            (json!({SECCOMP: "{}"}), none.clone(), "seccomp]: a seccomp profile must be"),
            (
                json!({SELINUX: "type:spc_t"}),
                none.clone(),
                "label]: SELinux labels can be disabled but not set",
            ),
            (json!({"mesh.security-opt.systempaths": "unconfined"}), none.clone(), "is not supported"),
            (json!({NO_NEW_PRIVILEGES: "off"}), json!({"NoNewPrivileges": true}), "is also specified in"),
            (none.clone(), json!({"SELinuxContext": {"Type": "spc_t"}}), "SELinuxContext is not supported"),
            (none.clone(), json!({"Seccomp": {"Mode": "custom"}}), "Seccomp: a seccomp profile must be"),
            (none.clone(), json!({"Seccomp": {"Profile": "e30="}}), "Seccomp: Profile is allowed only if"),
            (none.clone(), json!({"AppArmor": {"Mode": "strict"}}), "AppArmor.Mode: expected default"),
        ] {
            let error = container::container(&wire(&labels, &privileges)).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
