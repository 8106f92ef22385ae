//! Compares the networks of a stack's files with those that already exist.

use ipnet::IpNet;
use mesh_api::engine::network::{ENCRYPTED_OPTION, MTU_OPTION, Network, NetworkCreate, VNI_OPTION};

/// A setting in which the files differ from an existing network.
#[derive(Debug, thiserror::Error)]
#[error(
    "network {name} already exists with another value of `{setting}`; that cannot be changed, so rename the network in \
     the Compose file, or restore the value that `meshctl network inspect {name}` shows"
)]
pub struct NetworkChange {
    name: String,
    setting: &'static str,
}

/// Fails if `wanted` would behave differently from the existing network `current`, other than in `attachable`.
/// Returns a warning about differences that have no effect on the network's behaviour.
pub fn check_unchanged(wanted: &NetworkCreate, current: &Network) -> Result<Option<String>, NetworkChange> {
    let range = wanted
        .ipam
        .as_ref()
        .and_then(|ipam| ipam.config.first())
        .cloned()
        .unwrap_or_default();
    let present = current.ipam.config.first().cloned().unwrap_or_default();
    let subnet = |text: &str| text.parse().ok().map(|net: IpNet| net.trunc());
    let differences = [
        ("internal", wanted.internal != current.internal),
        (
            ENCRYPTED_OPTION,
            wanted.options.contains_key(ENCRYPTED_OPTION) != current.options.contains_key(ENCRYPTED_OPTION),
        ),
        (
            MTU_OPTION,
            wanted.options.get(MTU_OPTION) != current.options.get(MTU_OPTION),
        ),
        (
            "subnet",
            !range.subnet.is_empty() && subnet(&range.subnet) != subnet(&present.subnet),
        ),
        (
            "gateway",
            !range.gateway.is_empty() && range.gateway != present.gateway,
        ),
        ("ip_range", subnet(&range.ip_range) != subnet(&present.ip_range)),
    ];
    let name = &wanted.name;
    if let Some((setting, _)) = differences.into_iter().find(|(_, differs)| *differs) {
        return Err(NetworkChange {
            name: name.clone(),
            setting,
        });
    }
    let options = current.options.iter().filter(|(key, _)| *key != VNI_OPTION);
    let differs = wanted.labels != current.labels || !wanted.options.iter().eq(options);
    Ok(differs.then(|| {
        format!("warning: network {name} keeps its labels and driver options, which cannot be changed")
    }))
}
