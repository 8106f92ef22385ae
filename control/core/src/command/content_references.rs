//! Validates the target files of a service's secrets and configs. A target file is where a secret or config appears
//! inside the container.

use std::collections::BTreeMap;

use mesh_model::content::content_path;
use mesh_model::object::ObjectKind;
use mesh_model::spec::{ContainerSpec, FileTarget};
use mesh_model::text::excerpt;

use crate::command::refusal::Refusal;

/// Maximum number of secrets per service. The same limit applies separately to configs.
pub const REFERENCES_MAX: usize = 256;
/// Maximum length in bytes of the path at which a secret or config is mounted.
const PATH_MAX: usize = 4095;
/// Maximum length in bytes of the user or group that owns a mounted secret or config file.
const OWNER_MAX: usize = 32;
/// Largest valid file mode, with all permission bits set.
const MODE_MAX: u32 = 0o7777;
/// Validates the secrets and configs that a container mounts. Fails if there are too many, if a target file is invalid,
/// or if two target files have the same path.
pub(super) fn check(spec: &ContainerSpec) -> Result<(), Refusal> {
    for (found, field) in [(spec.secrets.len(), "secrets"), (spec.configs.len(), "configs")] {
        if found > REFERENCES_MAX {
            let reason = format!("{found} entries exceed the limit of {REFERENCES_MAX}");
            return Err(Refusal::invalid(field, reason));
        }
    }
    let secrets = spec
        .secrets
        .iter()
        .map(|it| (ObjectKind::Secret, &it.name, &it.file));
    let configs = spec
        .configs
        .iter()
        .map(|it| (ObjectKind::Config, &it.name, &it.file));
    let mut taken: BTreeMap<String, &String> = BTreeMap::new();
    for (kind, name, file) in secrets.chain(configs) {
        check_file(kind, name, file)?;
        let path = content_path(kind, file);
        if let Some(first) = taken.insert(path, name) {
            let first = first.clone();
            let second = name.clone();
            return Err(Refusal::TargetTaken {
                kind,
                first,
                second,
                target: file.path.clone(),
            });
        }
    }
    Ok(())
}

fn check_file(kind: ObjectKind, name: &str, file: &FileTarget) -> Result<(), Refusal> {
    let field = format!("target of {kind} {}", excerpt(name));
    let refuse = |reason: String| Err(Refusal::invalid(field.clone(), reason));
    let path = &file.path;
    if path.is_empty() || path.len() > PATH_MAX || path.contains('\0') || path.ends_with('/') {
        return refuse(format!("{:?} is not a valid file name", excerpt(path)));
    }
    if path.split('/').any(|part| part == "..") {
        return refuse(format!("{:?} must not contain \"..\"", excerpt(path)));
    }
    let named = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    for (owner, what) in [(&file.uid, "uid"), (&file.gid, "gid")] {
        if owner.is_empty() || owner.len() > OWNER_MAX || !owner.bytes().all(named) {
            return refuse(format!(
                "{what} {:?} is not a valid numeric ID or name",
                excerpt(owner)
            ));
        }
    }
    if file.mode > MODE_MAX {
        return refuse(format!("mode {:o} must be at most 7777 (octal)", file.mode));
    }
    Ok(())
}
