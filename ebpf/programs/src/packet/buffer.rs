//! What the buffers of tc and of XDP have in common: enough to find a known flow, and to read and write the tunnel's headers.

/// A packet from its Ethernet header on.
pub trait Buffer: Copy {
    /// Bytes from the Ethernet header to the end.
    fn len(self) -> u32;

    /// Index of the interface that the program runs at.
    fn ifindex(self) -> u32;

    /// Payload of each segment that a GSO packet will be cut into; 0 when it is none.
    fn gso_size(self) -> u32;

    /// The linear part: its first byte, and the one after the last.
    fn linear(self) -> (usize, usize);

    /// Writes 16-bit parts from the even offset `AT` on. Gives whether they lie in the
    /// linear part.
    #[inline(always)]
    fn poke<const AT: usize, const N: usize>(self, halves: [u16; N]) -> bool {
        const { assert!(AT.is_multiple_of(2), "16-bit writes must be aligned") };
        let (data, end) = self.linear();
        if data + AT + N * 2 > end {
            return false;
        }
        let mut half = 0;
        while half < N {
            // SAFETY: the check above covers all `N` writes. `AT` is even, and packets begin at even addresses.
            unsafe { ((data + AT + half * 2) as *mut u16).write_volatile(halves[half]) };
            half += 1;
        }
        true
    }
}
