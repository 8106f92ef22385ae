//! The `lab up` and `lab add` commands, which create a lab and add a node to a lab. If a step fails, the earlier steps
//! are rolled back.

use std::fs;

use nix::mount::MsFlags;
use rustix::thread::{CapabilitySet, capabilities};

use crate::cluster;
use crate::daemon;
use crate::down;
use crate::engine;
use crate::error::LabError;
use crate::fabric;
use crate::layout::{Layout, MAX_NODES, Machine, NodeName};
use crate::namespaces::{Namespaces, mount_private_tmpfs};
use crate::site::SiteKind;
use crate::state::{LabState, NodeRecord, NodeSettings};
use crate::{Output, cgroup, node, site_network};

/// Number of lines that a failed `lab up` prints from each node's log.
const LOG_LINES: usize = 10;

/// Options of `lab up`.
#[derive(Debug, Clone)]
pub struct Options {
    /// Number of nodes.
    pub nodes: u8,
    /// Number of managers, which are the nodes with the lowest numbers.
    pub managers: u8,
    /// MTU of the network between the nodes, in bytes.
    pub mtu: u16,
    /// The value of meshd's `--runtime` flag.
    pub runtime: String,
    /// The value of meshd's `--xdp` flag.
    pub xdp: String,
    /// Whether the nodes' data directories are on a tmpfs instead of the host's disk.
    pub tmpfs: bool,
    /// The value for `swarm init --encryption`, if any.
    pub encryption: Option<String>,
    /// The nodes that are at a site.
    pub sites: Vec<(NodeName, SiteKind)>,
}

impl Options {
    fn check(&self) -> Result<(), LabError> {
        let refused = |flag, value: String, rule| Err(LabError::Option { flag, value, rule });
        if !(1..=MAX_NODES).contains(&self.nodes) {
            return refused("nodes", self.nodes.to_string(), "1 to 100");
        }
        if self.managers == 0 || self.managers > self.nodes {
            return refused(
                "managers",
                self.managers.to_string(),
                "a number from 1 to the value of --nodes",
            );
        }
        if !(1_280..=9_216).contains(&self.mtu) {
            return refused("mtu", self.mtu.to_string(), "1280 to 9216 bytes");
        }
        for &(node, kind) in &self.sites {
            if node.number() > self.nodes || self.site(node) != Some(kind) {
                return refused(
                    "site",
                    format!("{node}={kind}"),
                    "a node of the lab that has no other site",
                );
            }
            let has_ipv6 = self.sites.iter().all(|(other, _)| other.number() != 1);
            check_site(kind, node.number() <= self.managers, has_ipv6)?;
        }
        Ok(())
    }

    fn site(&self, node: NodeName) -> Option<SiteKind> {
        self.sites
            .iter()
            .find(|(name, _)| *name == node)
            .map(|(_, kind)| *kind)
    }
}

/// Checks that a node can be at a site of this kind. `has_ipv6` specifies whether n1 has an IPv6 address.
fn check_site(kind: SiteKind, manager: bool, has_ipv6: bool) -> Result<(), LabError> {
    let rule = if manager && kind != SiteKind::OneToOne {
        "one-to-one for a manager, because all nodes must be able to connect to it"
    } else if kind == SiteKind::Ipv6 && !has_ipv6 {
        "a lab in which n1 has IPv6, which requires no site for n1"
    } else {
        return Ok(());
    };
    Err(LabError::Option {
        flag: "site",
        value: kind.to_string(),
        rule,
    })
}

/// Creates a lab and forms its cluster. Fails if the options are invalid or the lab already exists.
pub async fn run(layout: &Layout, options: &Options, output: &mut dyn Output) -> Result<(), LabError> {
    options.check()?;
    check_capabilities()?;
    let settings = NodeSettings {
        program: daemon::program()?,
        mtu: options.mtu,
        runtime: options.runtime.clone(),
        xdp: options.xdp.clone(),
    };
    if layout.state().exists() {
        return Err(LabError::AlreadyUp {
            name: layout.name.clone(),
        });
    }
    // Clean up first. An interrupted `lab up` or `lab down` can leave namespaces and other resources behind even though
    // the lab has no state file.
    down::remove_all(layout)?;
    match create(layout, options, settings, output).await {
        Ok(()) => Ok(()),
        Err(error) => {
            // Print the logs now, because the rollback deletes them.
            for node in (1..=options.nodes).filter_map(NodeName::numbered) {
                if let Some(tail) = daemon::log_tail(layout, node, LOG_LINES) {
                    output.progress(&format!("{node}: meshd's log ends with:\n{tail}"));
                }
            }
            if let Err(left) = down::remove_all(layout) {
                output.progress(&left.to_string());
            }
            Err(match error {
                // Omit the path of the log, which no longer exists.
                LabError::Daemon { node, what, last, .. } => LabError::Step {
                    step: format!("meshd on {node} {what}"),
                    message: last,
                },
                other => other,
            })
        }
    }
}

/// Fails unless this process has the capabilities to create namespaces and interfaces, which also cover BPF.
fn check_capabilities() -> Result<(), LabError> {
    let needed = [
        (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
        (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"),
    ];
    for (capability, name) in needed {
        if capabilities(None).is_ok_and(|sets| !sets.effective.contains(capability)) {
            return Err(LabError::MissingCapability { name });
        }
    }
    Ok(())
}

async fn create(
    layout: &Layout,
    options: &Options,
    mut settings: NodeSettings,
    output: &mut dyn Output,
) -> Result<(), LabError> {
    let run = layout.run();
    mesh_archive::tree::create_shared(&run).map_err(LabError::file("create", &run))?;
    mount_private_tmpfs(&run, MsFlags::MS_NOSUID | MsFlags::MS_NODEV)?;
    if options.tmpfs {
        let disks = layout.disks();
        mesh_archive::tree::create_shared(&disks).map_err(LabError::file("create", &disks))?;
        mount_private_tmpfs(&disks, MsFlags::empty())?;
        // Run meshd from the tmpfs, so that the nodes can hard-link it into their built-in images instead of copying
        // it. Skip this if `MESH_MESHD` is set, because the user may replace that binary to try an upgrade.
        if std::env::var_os(daemon::PROGRAM_VARIABLE).is_none() {
            let copy = disks.join("meshd");
            fs::copy(&settings.program, &copy).map_err(LabError::file("create", &copy))?;
            settings.program = copy;
        }
    }
    let ns = run.join("ns");
    fs::create_dir_all(&ns).map_err(LabError::file("create", ns))?;
    cgroup::create(&layout.cgroup())?;

    output.progress("creating the lab's network and its client machine");
    fabric::create(layout).await?;
    Namespaces::at(layout.namespaces_dir(Machine::Client)).create("client", None)?;
    fabric::connect(layout, Machine::Client, options.mtu).await?;
    site_network::add_ipv6(
        &fabric::netns(layout, Machine::Client)?,
        Machine::Client.address(),
    )
    .await?;

    if settings.runtime == engine::RUNTIME {
        output.progress("starting a Docker Engine");
        engine::start(layout)?;
    }
    let mut state = LabState {
        settings,
        nodes: Vec::new(),
        packet_loss: Vec::new(),
    };
    for name in (1..=options.nodes).filter_map(NodeName::numbered) {
        let manager = state.nodes.len() < usize::from(options.managers);
        let mut record = NodeRecord::new(name, manager, options.site(name));
        output.progress(&format!("{name}: creating the node"));
        node::boot(layout, &mut record, &state.settings).await?;
        state.nodes.push(record);
    }
    cluster::create(layout, &state, options.encryption.as_deref(), |step| {
        output.progress(step);
    })?;
    state.save(layout)
}

/// Boots a new node in an existing lab, joins it to the cluster and returns its name.
pub async fn add(
    layout: &Layout,
    manager: bool,
    site: Option<SiteKind>,
    output: &mut dyn Output,
) -> Result<NodeName, LabError> {
    let mut state = LabState::load(layout)?;
    let has_ipv6 = state.nodes.first().is_some_and(|first| first.site.is_none());
    site.map_or(Ok(()), |kind| check_site(kind, manager, has_ipv6))?;
    let last = state
        .nodes
        .iter()
        .map(|record| record.name.number())
        .max()
        .unwrap_or(0);
    let name = NodeName::numbered(last + 1).ok_or(LabError::Full {
        name: layout.name.clone(),
        max: MAX_NODES,
    })?;
    let mut record = NodeRecord::new(name, manager, site);
    output.progress(&format!("{name}: creating the node"));
    let mut added = node::boot(layout, &mut record, &state.settings).await;
    if added.is_ok() {
        output.progress(&format!(
            "{name}: joining the swarm as a {}",
            if manager { "manager" } else { "worker" }
        ));
        added = cluster::add_node(layout, &state, &record);
    }
    if let Err(error) = added {
        for left in [
            node::power_off(layout, name).await,
            node::delete_disk(layout, name),
        ] {
            if let Err(left) = left {
                output.progress(&left.to_string());
            }
        }
        return Err(error);
    }
    state.nodes.push(record);
    state.save(layout)?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_out_of_range_option_includes_flag_name() {
        let good = Options {
            nodes: 3,
            managers: 1,
            mtu: 1500,
            runtime: "native".to_owned(),
            xdp: "off".to_owned(),
            tmpfs: false,
            encryption: None,
            sites: Vec::new(),
        };
        assert!(good.check().is_ok());
        let with_sites = |sites: &[(u8, SiteKind)]| Options {
            sites: sites
                .iter()
                .map(|&(node, kind)| (NodeName::numbered(node).unwrap(), kind))
                .collect(),
            ..good.clone()
        };
        let cases = [
            ("site", with_sites(&[(4, SiteKind::Home)])),
            ("site", with_sites(&[(1, SiteKind::Home)])),
            ("site", with_sites(&[(2, SiteKind::Home), (2, SiteKind::Ipv6)])),
            (
                "site",
                with_sites(&[(1, SiteKind::OneToOne), (2, SiteKind::Ipv6)]),
            ),
            (
                "nodes",
                Options {
                    nodes: 0,
                    ..good.clone()
                },
            ),
            (
                "nodes",
                Options {
                    nodes: 101,
                    ..good.clone()
                },
            ),
            (
                "managers",
                Options {
                    managers: 0,
                    ..good.clone()
                },
            ),
            (
                "managers",
                Options {
                    managers: 4,
                    ..good.clone()
                },
            ),
            (
                "mtu",
                Options {
                    mtu: 1000,
                    ..good.clone()
                },
            ),
        ];
        for (expected, options) in cases {
            match options.check() {
                Err(LabError::Option { flag, .. }) => assert_eq!(flag, expected),
                other => panic!("{options:?} gave {other:?}"),
            }
        }
    }
}
