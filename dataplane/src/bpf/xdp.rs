//! Attaches the XDP program to the uplink that has the data path address. XDP is only an optimisation: without it, the
//! tc programs handle the same packets.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::xdp::XdpLink;
use aya::programs::{self, Xdp};

use super::pins::Pins;
use super::tcx::{self, TcxError};
use crate::bpf::object::load_with_retry;
use crate::netns::Netns;

/// NIC drivers for which [`XdpMode::Auto`] enables XDP. They support `XDP_TX` and, unlike veth and virtual machine
/// drivers, do not lose queues or checksum offloads when XDP is attached.
const DRIVERS: [&str; 6] = ["bnxt_en", "i40e", "ice", "ixgbe", "mlx4_core", "mlx5_core"];

/// Mode in which the XDP program is attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum XdpMode {
    /// Native mode if the NIC driver is known to benefit from XDP, and otherwise off.
    #[default]
    Auto,
    /// Native mode: the program runs in the NIC driver.
    Native,
    /// Generic mode: works with any driver, but disables GRO on the interface.
    Generic,
    /// XDP is disabled.
    Off,
}

impl XdpMode {
    const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Native => "native",
            Self::Generic => "generic",
            Self::Off => "off",
        }
    }

    /// Returns the XDP mode to use on an interface whose NIC driver is `driver`, together with the reason for that
    /// choice.
    fn resolve(self, driver: Option<&str>) -> XdpStatus {
        let (mode, reason) = match (self, driver) {
            (Self::Auto, Some(driver)) if DRIVERS.contains(&driver) => {
                (Self::Native, format!("driver {driver}"))
            }
            (Self::Auto, Some(driver)) => (
                Self::Off,
                format!("driver {driver} is not known to benefit from XDP"),
            ),
            (Self::Auto, None) => (Self::Off, "the uplink is not a NIC".to_owned()),
            (mode, _) => (mode, "set by --xdp".to_owned()),
        };
        XdpStatus {
            mode,
            reason,
            is_tested: false,
        }
    }
}

impl FromStr for XdpMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Auto, Self::Native, Self::Generic, Self::Off].into_iter();
        all.find(|mode| mode.name() == text)
            .ok_or("use auto, native, generic or off")
    }
}

/// The XDP mode in effect, and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpStatus {
    /// Effective mode. Never [`XdpMode::Auto`].
    pub mode: XdpMode,
    /// Human-readable reason why this mode is in effect.
    pub reason: String,
    /// Whether the self-test has passed. Until then, the program leaves all packets to the tc programs.
    pub is_tested: bool,
}

impl XdpStatus {
    pub(crate) fn off(reason: String) -> Self {
        Self {
            mode: XdpMode::Off,
            reason,
            is_tested: false,
        }
    }

    /// Returns whether the program is attached, but has not passed the self-test.
    pub(crate) fn awaits_test(&self) -> bool {
        self.mode != XdpMode::Off && !self.is_tested
    }
}

impl fmt::Display for XdpStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let note = if self.awaits_test() {
            "; idle until its self-test passes"
        } else {
            ""
        };
        write!(f, "{} ({}{note})", self.mode.name(), self.reason)
    }
}

/// Attaches the XDP program to the given interface in the `wanted` mode, and detaches it from all other interfaces. An
/// existing link in the same mode is upgraded atomically. On failure, returns [`XdpMode::Off`] with the error as the
/// reason.
///
/// [`XdpMode::Auto`] selects native mode or off, depending on the NIC driver. If the mode is off, the program is
/// detached from every interface.
pub fn configure(
    program: &mut Xdp,
    netns: &Netns,
    pins: &Pins,
    wanted: XdpMode,
    (name, index): (&str, u32),
) -> XdpStatus {
    let status = wanted.resolve(driver(name).as_deref());
    let pin = pins.xdp_link(&format!("{}-{index}", status.mode.name()));
    let others = pins
        .xdp_links()
        .filter(|other| *other != pin)
        .try_for_each(|other| tcx::unpin(&other).map(drop));
    let done = others.and_then(|()| match status.mode {
        XdpMode::Native => attach(program, netns, name, programs::XdpMode::Driver, &pin),
        XdpMode::Generic => attach(program, netns, name, programs::XdpMode::Skb, &pin),
        XdpMode::Auto | XdpMode::Off => Ok(()),
    });
    done.map_or_else(|error| XdpStatus::off(error.to_string()), |()| status)
}

fn driver(interface: &str) -> Option<String> {
    let path = Path::new("/sys/class/net")
        .join(interface)
        .join("device/driver")
        .read_link()
        .ok()?;
    Some(path.file_name()?.to_string_lossy().into_owned())
}

fn attach(
    program: &mut Xdp,
    netns: &Netns,
    interface: &str,
    mode: programs::XdpMode,
    pin: &Path,
) -> Result<(), TcxError> {
    let refused = |source| TcxError::Attach {
        interface: interface.to_owned(),
        source,
    };
    if program.fd().is_err() {
        load_with_retry(|| program.load()).map_err(refused)?;
    }
    let pinned = PinnedLink::from_pin(pin)
        .ok()
        .and_then(|link| XdpLink::try_from(FdLink::from(link)).ok());
    if let Some(id) = pinned.and_then(|link| program.attach_to_link(link).ok()) {
        return program.take_link(id).map(drop).map_err(refused);
    }
    tcx::unpin(pin)?;
    let id = netns
        .run(|| program.attach(tcx::index_of(interface)?, mode))?
        .map_err(refused)?;
    let link = FdLink::try_from(program.take_link(id).map_err(refused)?);
    let link = link.map_err(|source| TcxError::Link {
        interface: interface.to_owned(),
        source,
    })?;
    link.pin(pin).map(drop).map_err(|source| TcxError::Pin {
        path: pin.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xdp_mode_depends_on_nic_driver_unless_set_explicitly() {
        let describe = |mode: &str, driver| mode.parse::<XdpMode>().unwrap().resolve(driver).to_string();
        assert_eq!(
            describe("auto", Some("ice")),
            "native (driver ice; idle until its self-test passes)"
        );
        assert_eq!(
            describe("auto", Some("virtio_net")),
            "off (driver virtio_net is not known to benefit from XDP)"
        );
        assert_eq!(describe("auto", None), "off (the uplink is not a NIC)");
        assert_eq!(describe("off", Some("ice")), "off (set by --xdp)");
    }
}
