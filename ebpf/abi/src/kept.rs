//! Addresses of tasks that lead to their services.

use crate::net::EndpointKey;

shared! {
    /// A task's address in a service that keeps addresses ([`crate::map::KEPT_ADDRESSES`]).
    pub struct KeptAddress: 12 {
        /// Key of the service's frontend in [`crate::map::VIPS`]. Addresses with the same one are of the same service.
        pub frontend: EndpointKey,
        /// Bits [`GIVEN_UP`].
        pub flags: u32,
    }
}

/// Flag of [`KeptAddress::flags`]: new TCP connections to the address go to the frontend. An entry without it only tells the
/// service of a task of this node.
pub const GIVEN_UP: u32 = 1;

/// Bit in the VNI of [`KeptAddress::frontend`] for a service without a virtual address, whose number stands for that. No
/// network has such a VNI, so no packet names this frontend.
pub const WITHOUT_VIP: u32 = 1 << 31;

/// Entries of [`crate::map::KEPT_ADDRESSES`].
pub const KEPT_ADDRESSES_LEN: u32 = 1 << 16;
