//! Manages `net.ipv4.ip_local_reserved_ports`, the ports that the kernel does not use as ephemeral ports.
//!
//! The dataplane reserves the published ports, and any egress NAT ports that overlap the ephemeral range. The
//! administrator may reserve ports too, so the dataplane only removes ports that it added. It lists those in a file,
//! which survives a restart of meshd.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use mesh_abi::egress::{FIRST_OVERFLOW_PORT, FIRST_PORT, PORTS, is_node_port};

use crate::error::DataplaneError;
use crate::host::HostError;
use crate::netns::Netns;
use crate::sysctl;

const SETTING: &str = "net/ipv4/ip_local_reserved_ports";
const EPHEMERAL_RANGE: &str = "net/ipv4/ip_local_port_range";

/// Minimum number of ephemeral ports to leave for the host. If reserving all egress NAT ports would leave fewer, only
/// the preferred NAT range is reserved.
const MIN_HOST_PORTS: usize = 16_000;

pub type Ports = BTreeSet<u16>;

/// The dataplane's port reservations on one node.
pub struct ReservedPorts {
    netns: Netns,
    /// Path of the file that records which ports the dataplane has added to the `ip_local_reserved_ports` sysctl.
    file: PathBuf,
}

impl ReservedPorts {
    /// Creates a handle to the reserved ports of the network namespace `netns`. A file in `run_dir` records which ports
    /// the dataplane has reserved.
    pub fn new(netns: &Netns, run_dir: &Path) -> Self {
        Self {
            netns: netns.clone(),
            file: run_dir.join("reserved-ports"),
        }
    }

    /// Returns the egress NAT ports that are also in the kernel's ephemeral port range. With the default range there
    /// are none.
    pub fn overlapping_egress_ports(&self) -> Result<Ports, DataplaneError> {
        Ok(overlapping_egress_ports(&sysctl::read(
            &self.netns,
            EPHEMERAL_RANGE,
        )?))
    }

    /// Reserves `published`, and releases any other ports that the dataplane reserved earlier.
    pub fn set(&self, published: &Ports) -> Result<(), DataplaneError> {
        let added = parse(&fs::read_to_string(&self.file).unwrap_or_default());
        let current = parse(&sysctl::read(&self.netns, SETTING)?);
        let reservation = reserve(&current, &added, published);
        if reservation.added != added {
            // Write the old and new reserved ports to the state file before changing the `ip_local_reserved_ports`
            // sysctl. In the opposite order, a crash could leave a port reserved but not listed in the file. The
            // dataplane never releases an unlisted port, because it assumes that the administrator reserved it.
            self.remember(&added.union(&reservation.added).copied().collect())?;
        }
        if reservation.setting != current {
            sysctl::write(&self.netns, SETTING, &format(&reservation.setting))?;
        }
        if reservation.added != added {
            self.remember(&reservation.added)?;
        }
        Ok(())
    }

    /// Releases the dataplane's reservations and deletes the state file. Continues after an error and returns all
    /// errors.
    pub fn clear(&self) -> Vec<DataplaneError> {
        let freed = self.set(&Ports::new());
        let removed = match fs::remove_file(&self.file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(HostError::file("remove", &self.file)(error).into())
            }
            _ => Ok(()),
        };
        [freed, removed].into_iter().filter_map(Result::err).collect()
    }

    fn remember(&self, added: &Ports) -> Result<(), HostError> {
        fs::write(&self.file, format(added)).map_err(HostError::file("write", &self.file))
    }
}

/// New value of `ip_local_reserved_ports`, and the subset of those ports that the dataplane added.
#[derive(Debug, PartialEq, Eq)]
struct Reservation {
    /// All ports to reserve.
    setting: Ports,
    /// Ports in `setting` that the dataplane added.
    added: Ports,
}

/// Computes the new reservation from the `current` sysctl value, the ports previously `added` by the dataplane, and the
/// `published` ports. Ports that the administrator reserved always stay reserved.
fn reserve(current: &Ports, added: &Ports, published: &Ports) -> Reservation {
    let foreign: Ports = current.difference(added).copied().collect();
    Reservation {
        added: published.difference(&foreign).copied().collect(),
        setting: foreign.union(published).copied().collect(),
    }
}

/// Returns the egress NAT ports that overlap the kernel's ephemeral port range. `ephemeral_range` is the value of the
/// sysctl `ip_local_port_range`, such as `32768 60999`.
///
/// If reserving all these ports would leave the host fewer than [`MIN_HOST_PORTS`] ephemeral ports, returns only the
/// overlap with egress NAT's preferred range.
fn overlapping_egress_ports(ephemeral_range: &str) -> Ports {
    let mut ends = ephemeral_range
        .split_whitespace()
        .filter_map(|end| end.parse::<u16>().ok());
    let (Some(from), Some(to)) = (ends.next(), ends.next()) else {
        return Ports::new();
    };
    let overlap: Ports = (from.max(FIRST_OVERFLOW_PORT)..=to)
        .filter(|port| is_node_port(*port))
        .collect();
    if (from..=to).len() - overlap.len() >= MIN_HOST_PORTS {
        return overlap;
    }
    (from.max(FIRST_PORT)..=to.min(FIRST_PORT + PORTS - 1)).collect()
}

/// Parses a port list in the kernel's format, such as `1,2,10-12`. Skips malformed items.
fn parse(text: &str) -> Ports {
    let mut ports = Ports::new();
    for part in text.trim().split(',').filter(|part| !part.is_empty()) {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        if let (Ok(from), Ok(to)) = (from.trim().parse::<u16>(), to.trim().parse::<u16>()) {
            ports.extend(from..=to);
        }
    }
    ports
}

/// Formats a port list in the kernel's format. The trailing newline is required, because an empty write would not clear
/// the sysctl.
fn format(ports: &Ports) -> String {
    let mut ranges: Vec<String> = Vec::new();
    let mut rest = ports.iter().copied().peekable();
    while let Some(from) = rest.next() {
        let mut to = from;
        while let Some(next) = rest.next_if(|next| to.checked_add(1) == Some(*next)) {
            to = next;
        }
        ranges.push(if from == to {
            from.to_string()
        } else {
            format!("{from}-{to}")
        });
    }
    ranges.join(",") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(list: &[u16]) -> Ports {
        list.iter().copied().collect()
    }

    #[test]
    fn port_list_is_unchanged_by_formatting_and_parsing() {
        for text in ["\n", "80\n", "80-82,443\n", "1,3,65534-65535\n"] {
            assert_eq!(format(&parse(text)), text);
        }
    }

    #[test]
    fn egress_ports_in_ephemeral_range_are_reserved() {
        assert_eq!(overlapping_egress_ports("32768\t60999"), ports(&[]));
        assert_eq!(
            format(&overlapping_egress_ports("1024 65535")),
            "1024-29999,61000-65535\n"
        );
        assert_eq!(format(&overlapping_egress_ports("1024 32000")), "14000-29999\n");
        assert_eq!(format(&overlapping_egress_ports("29998 40000")), "29998-29999\n");
        assert_eq!(overlapping_egress_ports("none"), ports(&[]));
    }

    #[test]
    fn ports_reserved_by_administrator_stay_reserved() {
        let first = reserve(&ports(&[22, 8080]), &ports(&[]), &ports(&[8080, 9090]));
        assert_eq!(
            first,
            Reservation {
                setting: ports(&[22, 8080, 9090]),
                added: ports(&[9090])
            }
        );
        let changed_by_hand = ports(&[8080, 9090, 5000]);
        let second = reserve(&changed_by_hand, &first.added, &ports(&[7070]));
        assert_eq!(
            second,
            Reservation {
                setting: ports(&[5000, 7070, 8080]),
                added: ports(&[7070])
            }
        );
        let left = reserve(&second.setting, &second.added, &ports(&[]));
        assert_eq!(
            left,
            Reservation {
                setting: ports(&[5000, 8080]),
                added: ports(&[])
            }
        );
    }
}
