//! Published ports whose requests have gone to other nodes. XDP looks at no others.

use mesh_abi::Be16;

use crate::maps::FORWARDED_PORTS;

/// Notes one, for as long as these programs run.
#[inline(always)]
pub fn note(port: Be16) {
    if !contains(port)
        && let Some(word) = FORWARDED_PORTS.get(word(port))
    {
        // If a concurrent write loses this bit, the next packet sets it again.
        word.set(word.get() | bit(port));
    }
}

/// Whether it was noted.
#[inline(always)]
pub fn contains(port: Be16) -> bool {
    FORWARDED_PORTS.get(word(port)).is_some_and(|word| word.get() & bit(port) != 0)
}

#[inline(always)]
fn word(port: Be16) -> u32 {
    u32::from(port.raw()) / u64::BITS
}

#[inline(always)]
fn bit(port: Be16) -> u64 {
    1 << (u32::from(port.raw()) % u64::BITS)
}
