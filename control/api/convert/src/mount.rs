//! Converts container mounts.

use mesh_api::engine::container_spec::{
    BindOptions, Driver, Mount as WireMount, TmpfsOptions, VolumeOptions,
};
use mesh_model::spec::{Mount, MountSource, Propagation};
use mesh_model::template::Context;

use super::ConvertError;
use super::container::FIELD;
use super::{labels, reject_nul};

/// Validates and converts a container's mounts. Fails if a mount is invalid or two mounts have the same target.
pub fn mounts(wire: &[WireMount]) -> Result<Vec<Mount>, ConvertError> {
    let mut read: Vec<Mount> = Vec::with_capacity(wire.len());
    let context = Context::validation();
    for (at, wire) in wire.iter().enumerate() {
        let field = format!("{FIELD}.Mounts[{at}]");
        let mount = mount(&field, wire, &context)?;
        if read.iter().any(|other| other.target == mount.target) {
            return Err(ConvertError::field(
                field,
                format!("Duplicate mount point: {}", mount.target),
            ));
        }
        read.push(mount);
    }
    Ok(read)
}

fn mount(field: &str, wire: &WireMount, context: &Context<'_>) -> Result<Mount, ConvertError> {
    let part = |name: &str| format!("{field}.{name}");
    reject_nul(&part("Target"), &wire.target)?;
    reject_nul(&part("Source"), &wire.source)?;
    if !wire.target.starts_with('/') || wire.target.split('/').any(|part| part == "..") || wire.target == "/"
    {
        let reason = format!(
            "{:?}: expected an absolute path other than /, without \"..\"",
            wire.target
        );
        return Err(ConvertError::field(part("Target"), reason));
    }
    context
        .render(&wire.source)
        .map_err(|error| ConvertError::template(&part("Source"), &error))?;
    // As in Swarm, the default type is `bind`.
    let wanted = if wire.kind.is_empty() { "bind" } else { &wire.kind };
    for (kind, given, name) in [
        ("bind", wire.bind_options.is_some(), "BindOptions"),
        ("volume", wire.volume_options.is_some(), "VolumeOptions"),
        ("tmpfs", wire.tmpfs_options.is_some(), "TmpfsOptions"),
    ] {
        if given && wanted != kind {
            let reason = format!("must not be specified for type {:?}", wire.kind);
            return Err(ConvertError::field(part(name), reason));
        }
    }
    let source = match wanted {
        "bind" => bind(field, wire)?,
        "volume" => volume(field, wire)?,
        "tmpfs" => tmpfs(field, wire)?,
        other => {
            let reason = format!("mount type unknown: {other:?}; expected bind, volume or tmpfs");
            return Err(ConvertError::field(part("Type"), reason));
        }
    };
    Ok(Mount {
        target: wire.target.clone(),
        read_only: wire.read_only,
        source,
    })
}

fn bind(field: &str, wire: &WireMount) -> Result<MountSource, ConvertError> {
    if !wire.source.starts_with('/') {
        let reason = format!(
            "invalid mount path: '{}' mount path must be absolute",
            wire.source
        );
        return Err(ConvertError::field(format!("{field}.Source"), reason));
    }
    let options = wire.bind_options.clone().unwrap_or_default();
    let name = if options.propagation.is_empty() {
        Propagation::default().as_str()
    } else {
        &options.propagation
    };
    let Some(propagation) = Propagation::ALL.into_iter().find(|known| known.as_str() == name) else {
        let reason = format!(
            "{name:?}: expected one of {}",
            Propagation::ALL.map(Propagation::as_str).join(", ")
        );
        return Err(ConvertError::field(
            format!("{field}.BindOptions.Propagation"),
            reason,
        ));
    };
    let create = options.create_mountpoint;
    if (BindOptions {
        propagation: String::new(),
        create_mountpoint: false,
        ..options
    }) != BindOptions::default()
    {
        let reason = "only Propagation and CreateMountpoint can be set; remove the other bind options";
        return Err(ConvertError::unsupported(format!("{field}.BindOptions"), reason));
    }
    Ok(MountSource::Bind {
        path: wire.source.clone(),
        propagation,
        create,
    })
}

fn volume(field: &str, wire: &WireMount) -> Result<MountSource, ConvertError> {
    let options = wire.volume_options.clone().unwrap_or_default();
    let driver = options.driver_config.unwrap_or_default();
    Ok(MountSource::Volume {
        name: Some(wire.source.clone()).filter(|name| !name.is_empty()),
        driver: driver.name,
        driver_options: driver.options,
        labels: labels(&format!("{field}.VolumeOptions.Labels"), &options.labels)?,
        no_copy: options.no_copy,
        subpath: Some(options.subpath).filter(|subpath| !subpath.is_empty()),
    })
}

fn tmpfs(field: &str, wire: &WireMount) -> Result<MountSource, ConvertError> {
    let options = wire.tmpfs_options.clone().unwrap_or_default();
    if !wire.source.is_empty() {
        return Err(ConvertError::field(
            format!("{field}.Source"),
            "must be empty for a tmpfs mount",
        ));
    }
    if !options.options.is_empty() {
        let field = format!("{field}.TmpfsOptions.Options");
        return Err(ConvertError::unsupported(
            field,
            "only SizeBytes and Mode can be set",
        ));
    }
    let size_bytes = u64::try_from(options.size_bytes).map_err(|_| {
        ConvertError::field(
            format!("{field}.TmpfsOptions.SizeBytes"),
            format!("{} is negative", options.size_bytes),
        )
    })?;
    if options.mode > 0o7777 {
        let reason = format!("octal mode {:o} exceeds the maximum of 7777", options.mode);
        return Err(ConvertError::field(format!("{field}.TmpfsOptions.Mode"), reason));
    }
    Ok(MountSource::Tmpfs {
        size_bytes,
        mode: Some(options.mode).filter(|mode| *mode != 0),
    })
}

/// Converts a mount to its API representation.
pub fn show(mount: &Mount) -> WireMount {
    let shown = WireMount {
        target: mount.target.clone(),
        read_only: mount.read_only,
        ..WireMount::default()
    };
    match &mount.source {
        MountSource::Bind {
            path,
            propagation,
            create,
        } => {
            let mut options = BindOptions {
                create_mountpoint: *create,
                ..BindOptions::default()
            };
            if *propagation != Propagation::default() {
                propagation.as_str().clone_into(&mut options.propagation);
            }
            let bind_options = Some(options).filter(|options| *options != BindOptions::default());
            WireMount {
                kind: "bind".to_owned(),
                source: path.clone(),
                bind_options,
                ..shown
            }
        }
        MountSource::Volume {
            name,
            driver,
            driver_options,
            labels,
            no_copy,
            subpath,
        } => {
            let config = Driver {
                name: driver.clone(),
                options: driver_options.clone(),
            };
            let options = VolumeOptions {
                no_copy: *no_copy,
                labels: labels.to_map(),
                driver_config: Some(config).filter(|config| *config != Driver::default()),
                subpath: subpath.clone().unwrap_or_default(),
            };
            WireMount {
                kind: "volume".to_owned(),
                source: name.clone().unwrap_or_default(),
                volume_options: Some(options).filter(|options| *options != VolumeOptions::default()),
                ..shown
            }
        }
        MountSource::Tmpfs { size_bytes, mode } => {
            let options = TmpfsOptions {
                size_bytes: i64::try_from(*size_bytes).unwrap_or(i64::MAX),
                mode: mode.unwrap_or_default(),
                options: Vec::new(),
            };
            let tmpfs_options = Some(options).filter(|options| *options != TmpfsOptions::default());
            WireMount {
                kind: "tmpfs".to_owned(),
                tmpfs_options,
                ..shown
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::decode::decode;

    use super::*;

    #[test]
    fn mounts_round_trip() {
        for body in [
            r#"{"Type":"bind","Source":"/srv/{{.Task.Slot}}","Target":"/a","ReadOnly":true}"#,
            r#"{"Type":"bind","Source":"/","Target":"/a","BindOptions":{"Propagation":"rslave"}}"#,
            r#"{"Type":"bind","Source":"/b","Target":"/a","BindOptions":{"CreateMountpoint":true}}"#,
            r#"{"Type":"volume","Source":"v","Target":"/a","VolumeOptions":{"Subpath":"b/c"}}"#,
            r#"{"Type":"volume","Target":"/a"}"#,
            r#"{"Type":"volume","Source":"v","Target":"/a","VolumeOptions":{"NoCopy":true,"Labels":{"a":"b"},
                "DriverConfig":{"Name":"local","Options":{"type":"nfs","device":":/x","o":"addr=192.0.2.1"}}}}"#,
            r#"{"Type":"tmpfs","Target":"/a","TmpfsOptions":{"SizeBytes":4096,"Mode":448}}"#,
        ] {
            let wire: WireMount = decode(body.as_bytes()).unwrap();
            assert_eq!(
                mounts(std::slice::from_ref(&wire))
                    .unwrap()
                    .iter()
                    .map(show)
                    .collect::<Vec<_>>(),
                [wire]
            );
        }
    }

    #[test]
    fn error_for_invalid_mount_includes_field_name() {
        for (body, message) in [
            (
                r#"{"Type":"bind","Source":"a","Target":"/a"}"#,
                "Source: invalid mount path: 'a' mount path must be",
            ),
            (r#"{"Type":"bind","Source":"/a","Target":"a"}"#, "Target: "),
            (
                r#"{"Type":"bind","Source":"/a{{x}}","Target":"/a"}"#,
                "Source: template: function \"x\" not defined",
            ),
            (
                r#"{"Type":"bind","Source":"/a","Target":"/a","BindOptions":{"Propagation":"up"}}"#,
                "BindOptions.Propagation: ",
            ),
            (
                r#"{"Type":"npipe","Source":"a","Target":"/a"}"#,
                "Type: mount type unknown",
            ),
            (r#"{"Type":"tmpfs","Source":"a","Target":"/a"}"#, "Source: "),
            (
                r#"{"Type":"tmpfs","Target":"/a","VolumeOptions":{"NoCopy":true}}"#,
                "VolumeOptions: must not be",
            ),
        ] {
            let error = mounts(&[decode(body.as_bytes()).unwrap()])
                .expect_err(body)
                .to_string();
            let begins = format!("invalid value for {FIELD}.Mounts[0].{message}");
            assert!(error.starts_with(&begins), "{error}");
        }
        let twice: WireMount = decode(br#"{"Type":"volume","Target":"/a"}"#).unwrap();
        assert!(
            mounts(&[twice.clone(), twice])
                .unwrap_err()
                .to_string()
                .ends_with("Duplicate mount point: /a")
        );
    }
}
