//! Weights cost a packet nothing: a backend stands in its frontend's slice as often as its weight says.

use crate::desired::EndpointId;

/// The backends in the order of their turns, each one's spread evenly; `None` when all weigh the same. Where exact shares
/// would take too many places they are rounded, and nobody's to nothing.
pub fn turns(backends: &[EndpointId], weights: &[u64]) -> Option<Vec<EndpointId>> {
    let weights = weights.iter().map(|weight| u128::from(*weight).max(1));
    let (count, sum) = (backends.len() as u128, weights.clone().sum::<u128>());
    let exact = sum / weights.clone().reduce(greatest_divisor)?;
    if exact == count {
        return None;
    }
    let places = exact.min((count * 100).min(1_000).max(count * 8));
    let mut turns = Vec::new();
    for ((id, weight), index) in backends.iter().zip(weights).zip(0..) {
        let own = ((weight * places + sum / 2) / sum).max(1);
        turns.extend((0..own).map(|turn| (((turn * count + index) << 32) / own, *id)));
    }
    turns.sort_unstable();
    Some(turns.into_iter().map(|(_, id)| id).collect())
}

fn greatest_divisor(one: u128, other: u128) -> u128 {
    if other == 0 { one } else { greatest_divisor(other, one % other) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_exact_and_spread_or_else_rounded_within_bounds() {
        assert_eq!(turns(&[], &[]), None);
        assert_eq!(turns(&[1, 2], &[70, 70]), None);
        assert_eq!(turns(&[1, 2], &[300, 200]), Some(vec![1, 2, 1, 1, 2]));
        let rounded = turns(&[1, 2, 3], &[0, u64::MAX / 2, u64::MAX]).unwrap();
        assert_eq!([1, 2, 3].map(|id| rounded.iter().filter(|it| **it == id).count()), [1, 100, 200]);
    }
}
