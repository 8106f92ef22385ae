//! Implements load balancing weights by repeating each backend in the backend list of its VIP or published port. This
//! adds no per-packet cost.

use crate::desired::EndpointId;

/// Returns a round-robin sequence in which each backend is repeated in proportion to its weight and spread evenly.
/// Returns `None` if all weights are equal. If exact proportions would make the sequence too long, they are rounded,
/// but every backend appears at least once.
pub fn weighted_sequence(backends: &[EndpointId], weights: &[u64]) -> Option<Vec<EndpointId>> {
    let weights = weights.iter().map(|weight| u128::from(*weight).max(1));
    let (count, sum) = (backends.len() as u128, weights.clone().sum::<u128>());
    let exact = sum / weights.clone().reduce(gcd)?;
    if exact == count {
        return None;
    }
    let length = exact.min((count * 100).min(1_000).max(count * 8));
    let mut slots = Vec::new();
    for ((id, weight), index) in backends.iter().zip(weights).zip(0..) {
        let own = ((weight * length + sum / 2) / sum).max(1);
        slots.extend((0..own).map(|turn| (((turn * count + index) << 32) / own, *id)));
    }
    slots.sort_unstable();
    Some(slots.into_iter().map(|(_, id)| id).collect())
}

fn gcd(one: u128, other: u128) -> u128 {
    if other == 0 { one } else { gcd(other, one % other) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weighted_backends_are_interleaved_and_large_ratios_are_rounded() {
        assert_eq!(weighted_sequence(&[], &[]), None);
        assert_eq!(weighted_sequence(&[1, 2], &[70, 70]), None);
        assert_eq!(weighted_sequence(&[1, 2], &[300, 200]), Some(vec![1, 2, 1, 1, 2]));
        let rounded = weighted_sequence(&[1, 2, 3], &[0, u64::MAX / 2, u64::MAX]).unwrap();
        assert_eq!(
            [1, 2, 3].map(|id| rounded.iter().filter(|it| **it == id).count()),
            [1, 100, 200]
        );
    }
}
