//! Looks up when volumes were last saved, and builds the command that restores them.

use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::label::VolumeScope;
use mesh_model::object::Item;
use mesh_model::time::Timestamp;

use crate::store::Store;

/// Returns the command that restores the item `name` from the backups.
pub(crate) fn restore_command(name: &str, replaces_data: bool) -> String {
    let force = if replaces_data { "--force " } else { "" };
    let is_plain = name
        .chars()
        .all(|it| it.is_ascii_alphanumeric() || "/@_.-".contains(it));
    let name = if is_plain {
        name.to_owned()
    } else {
        format!("'{}'", name.replace('\'', r"'\''"))
    };
    format!("meshctl backup restore {force}{name}")
}

/// Rounds `time` down.
pub(super) fn whole_seconds(time: Timestamp) -> Timestamp {
    time.next_multiple_of(Duration::from_secs(1)) - Duration::from_secs(1)
}

/// Returns the time of the last backup of the volume `name`, or of its copy on `node` if it has node scope. A backup
/// of an earlier volume or copy with that name does not count.
pub fn saved_at(store: &Store, name: &str, node: Option<NodeId>) -> Option<Timestamp> {
    let volume = store.volume(name)?;
    let (host, created_at) = match volume.scope {
        VolumeScope::Cluster => (None, None),
        VolumeScope::Node => {
            let node = store.node(node?)?;
            (Some(node.origin()), node.volume_copy(name)?.created_at)
        }
    };
    let since = volume
        .emptied_at
        .max(volume.meta.created_at)
        .max(created_at.unwrap_or_default());
    let saved = store.backups()?.saved.get(
        &Item::Volume {
            name: name.to_owned(),
            host,
        }
        .name(),
    );
    saved.copied().filter(|at| whole_seconds(since) <= *at)
}

/// Returns the names of the saved copies of the volume `name`, as [`Item::name`] writes them.
pub(crate) fn saved_copies<'a>(store: &'a Store, name: &'a str) -> impl Iterator<Item = &'a String> {
    let saved = store.backups().into_iter().flat_map(|it| it.saved.keys());
    saved.filter(move |it| it.split('@').next() == Some(name))
}
