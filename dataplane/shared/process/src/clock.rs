//! The clock that meshd and its helpers share with the eBPF programs.

/// Returns `CLOCK_MONOTONIC` in nanoseconds.
pub fn monotonic_now() -> u64 {
    let clock = nix::time::ClockId::CLOCK_MONOTONIC;
    let now = clock
        .now()
        .map_or(std::time::Duration::ZERO, std::time::Duration::from);
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the time that is left until `deadline`, in `CLOCK_MONOTONIC` nanoseconds, or `None` if it has passed.
pub fn time_until(deadline: u64) -> Option<std::time::Duration> {
    deadline
        .checked_sub(monotonic_now())
        .map(std::time::Duration::from_nanos)
}
