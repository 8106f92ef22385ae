//! Gives every eBPF program to the kernel's verifier without changing the host.

use mesh_abi::program;

use super::pins::Pins;
use super::programs::{LoadError, Programs};
use crate::dataplane::Config;
use crate::error::DataplaneError;

/// Programs that the kernel has accepted. Nothing is attached or pinned, so dropping this value frees them.
///
/// [`crate::Dataplane::open_verified`] uses the programs, so that the verifier does not run twice.
#[derive(Debug)]
pub struct VerifiedPrograms {
    pub(crate) programs: Programs,
    /// The reason why the kernel rejected an XDP program. The dataplane also works without XDP.
    pub xdp_error: Option<LoadError>,
}

impl VerifiedPrograms {
    /// Loads every program that a node can use. Fails if the kernel rejects a map or a traffic control program.
    ///
    /// Blocks while the verifier runs, so do not call this on a tokio worker thread.
    pub fn load(config: &Config) -> Result<Self, DataplaneError> {
        let pins = Pins::new(&config.run_dir);
        let mut programs = Programs::load_unpinned(&pins, &config.open_netns()?, config.capacity())?;
        for name in program::ALL.into_iter().filter(|name| *name != program::FABRIC) {
            programs.load_unattached(name)?;
        }
        let mut xdp = [program::UPLINK_XDP, program::UPLINK_XDP_GENERIC].into_iter();
        let xdp_error = xdp.find_map(|name| programs.load_xdp(name).err());
        Ok(Self { programs, xdp_error })
    }
}
