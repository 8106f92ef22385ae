//! The XDP program on the uplink that tunnels end at. It only saves time: without it tc does the same.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::xdp::XdpLink;
use aya::programs::{self, Xdp};

use super::pins::Pins;
use super::tcx::{self, TcxError};
use crate::netns::Netns;

/// Drivers that send frames back themselves, and lose neither queues nor checksum offloads by XDP, as those of virtual
/// machines and veths do.
const DRIVERS: [&str; 6] = ["bnxt_en", "i40e", "ice", "ixgbe", "mlx4_core", "mlx5_core"];

/// Whether XDP is used, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum XdpMode {
    /// In the driver where that is known to gain by it, otherwise not at all.
    #[default]
    Auto,
    /// In the driver.
    Native,
    /// Behind any driver; that costs the interface GRO.
    Generic,
    /// Not at all.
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

    /// What it means for an interface with this driver.
    fn settle(self, driver: Option<&str>) -> XdpStatus {
        let (mode, reason) = match (self, driver) {
            (Self::Auto, Some(driver)) if DRIVERS.contains(&driver) => {
                (Self::Native, format!("driver {driver}"))
            }
            (Self::Auto, Some(driver)) => (Self::Off, format!("driver {driver} is not known to gain by it")),
            (Self::Auto, None) => (Self::Off, "the uplink is no network card".to_owned()),
            (mode, _) => (mode, "by --xdp".to_owned()),
        };
        XdpStatus { mode, reason }
    }
}

impl FromStr for XdpMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Auto, Self::Native, Self::Generic, Self::Off].into_iter();
        all.find(|mode| mode.name() == text).ok_or("use auto, native, generic or off")
    }
}

/// What has come of an [`XdpMode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpStatus {
    /// Never [`XdpMode::Auto`].
    pub mode: XdpMode,
    /// Why, for people.
    pub reason: String,
}

impl fmt::Display for XdpStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.mode.name(), self.reason)
    }
}

/// Has the program on this interface, given by name and index, and nowhere else. What is there already is upgraded without a
/// gap; what the kernel refuses means [`XdpMode::Off`].
pub fn settle(
    program: &mut Xdp,
    netns: &Netns,
    pins: &Pins,
    wanted: XdpMode,
    (name, index): (&str, u32),
) -> XdpStatus {
    let status = wanted.settle(driver(name).as_deref());
    let pin = pins.xdp_link(&format!("{}-{index}", status.mode.name()));
    let others =
        pins.xdp_links().filter(|other| *other != pin).try_for_each(|other| tcx::unpin(&other).map(drop));
    let done = others.and_then(|()| match status.mode {
        XdpMode::Native => attach(program, netns, name, programs::XdpMode::Driver, &pin),
        XdpMode::Generic => attach(program, netns, name, programs::XdpMode::Skb, &pin),
        XdpMode::Auto | XdpMode::Off => Ok(()),
    });
    done.map_or_else(|error| XdpStatus { mode: XdpMode::Off, reason: error.to_string() }, |()| status)
}

fn driver(interface: &str) -> Option<String> {
    let path = Path::new("/sys/class/net").join(interface).join("device/driver").read_link().ok()?;
    Some(path.file_name()?.to_string_lossy().into_owned())
}

fn attach(
    program: &mut Xdp,
    netns: &Netns,
    interface: &str,
    mode: programs::XdpMode,
    pin: &Path,
) -> Result<(), TcxError> {
    let refused = |source| TcxError::Attach { interface: interface.to_owned(), source };
    if program.fd().is_err() {
        program.load().map_err(refused)?;
    }
    let pinned = PinnedLink::from_pin(pin).ok().and_then(|link| XdpLink::try_from(FdLink::from(link)).ok());
    if let Some(id) = pinned.and_then(|link| program.attach_to_link(link).ok()) {
        return program.take_link(id).map(drop).map_err(refused);
    }
    tcx::unpin(pin)?;
    let id = netns.run(|| program.attach(interface, mode))?.map_err(refused)?;
    let link = FdLink::try_from(program.take_link(id).map_err(refused)?);
    let link = link.map_err(|source| TcxError::Link { interface: interface.to_owned(), source })?;
    link.pin(pin).map(drop).map_err(|source| TcxError::Pin { path: pin.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_decides_unless_the_user_has() {
        let told = |mode: &str, driver| mode.parse::<XdpMode>().unwrap().settle(driver).to_string();
        assert_eq!(told("auto", Some("ice")), "native (driver ice)");
        assert_eq!(told("auto", Some("virtio_net")), "off (driver virtio_net is not known to gain by it)");
        assert_eq!(told("auto", None), "off (the uplink is no network card)");
        assert_eq!(told("off", Some("ice")), "off (by --xdp)");
    }
}
