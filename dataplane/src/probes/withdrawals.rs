//! The report with which a node tells its peers, without a manager, which of its tasks do not serve. Performs no I/O.
//!
//! The report lists ranges of endpoint IDs. The receiver applies it only to the sender's own endpoints, so a range may
//! include the IDs of other nodes, and one range covers all the tasks that a reboot has ended.
//!
//! | Bytes | Contents |
//! |---|---|
//! | 1 | The number of ranges. A report without ranges ends here. |
//! | 1 | Zero |
//! | 2 | The Internet checksum of the report |
//! | 9 for each range | The first and the last ID (big-endian), and the [`Withdrawal`] |

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use mesh_abi::checksum;
use mesh_abi::probe::{REPORT_LEN, WithdrawalReport};

use crate::desired::EndpointId;

const HEADER_LEN: usize = 4;
const RANGE_LEN: usize = 9;

/// Maximum number of ranges in a report.
const RANGES_MAX: usize = (REPORT_LEN - HEADER_LEN) / RANGE_LEN;

/// The reason why a node wants no new flows for one of its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Withdrawal {
    /// The task has ended or is stopping.
    Stopped = 1,
    /// The task runs but is not ready, so it is only a last resort.
    Unready = 2,
}

/// The withdrawn endpoints of one node, as ascending ranges that do not overlap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Withdrawals(Vec<(RangeInclusive<EndpointId>, Withdrawal)>);

impl Withdrawals {
    /// Returns the report of a node that runs no task.
    pub fn all() -> Self {
        Self(vec![(0..=EndpointId::MAX, Withdrawal::Stopped)])
    }

    /// Summarizes a node's `endpoints`, of which those with `None` are not withdrawn. Omits the ranges that exceed the
    /// size of a report.
    pub fn of(endpoints: &BTreeMap<EndpointId, Option<Withdrawal>>) -> Self {
        let endpoints: Vec<_> = endpoints.iter().collect();
        let ranges = endpoints
            .chunk_by(|one, next| one.1 == next.1)
            .filter_map(|run| Some((*run.first()?.0..=*run.last()?.0, (*run.first()?.1)?)));
        Self(ranges.take(RANGES_MAX).collect())
    }

    pub fn ranges(&self) -> &[(RangeInclusive<EndpointId>, Withdrawal)] {
        &self.0
    }

    /// Returns the encoded report, or `None` if nothing is withdrawn.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let count = u8::try_from(self.0.len()).ok().filter(|count| *count > 0)?;
        let mut bytes = vec![count, 0, 0, 0];
        for (ids, withdrawal) in &self.0 {
            bytes.extend(ids.start().to_be_bytes());
            bytes.extend(ids.end().to_be_bytes());
            bytes.push(*withdrawal as u8);
        }
        let sum = checksum::finish(checksum::add(0, &bytes));
        bytes[2..HEADER_LEN].copy_from_slice(&sum.to_ne_bytes());
        Some(bytes)
    }

    /// Returns the report in the form of the eBPF maps.
    pub fn to_report(&self) -> WithdrawalReport {
        let bytes = self.encode().unwrap_or_default();
        let mut report = WithdrawalReport::default();
        report.bytes.as_flattened_mut()[..bytes.len()].copy_from_slice(&bytes);
        report
    }

    /// Parses a peer's report, and ignores the bytes after it. Returns `None` if the report is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let count = usize::from(*bytes.first()?);
        if count == 0 {
            return Some(Self::default());
        }
        let bytes = bytes.get(..HEADER_LEN + count * RANGE_LEN)?;
        if count > RANGES_MAX || checksum::finish(checksum::add(0, bytes)) != 0 {
            return None;
        }
        let ranges = bytes[HEADER_LEN..].chunks(RANGE_LEN).map(decode_range);
        let ranges: Vec<_> = ranges.collect::<Option<_>>()?;
        let is_ascending = ranges.is_sorted_by(|one, next| one.0.end() < next.0.start());
        is_ascending.then_some(Self(ranges))
    }
}

fn decode_range(bytes: &[u8]) -> Option<(RangeInclusive<EndpointId>, Withdrawal)> {
    let (first, rest) = bytes.split_first_chunk()?;
    let (last, rest) = rest.split_first_chunk()?;
    let withdrawal = match rest {
        [1] => Withdrawal::Stopped,
        [2] => Withdrawal::Unready,
        _ => return None,
    };
    let ids = EndpointId::from_be_bytes(*first)..=EndpointId::from_be_bytes(*last);
    (!ids.is_empty()).then_some((ids, withdrawal))
}

#[cfg(test)]
mod tests {
    use super::Withdrawal::{Stopped, Unready};
    use super::*;

    fn through_map(withdrawals: &Withdrawals) -> Option<Withdrawals> {
        Withdrawals::decode(withdrawals.to_report().bytes.as_flattened())
    }

    #[test]
    fn ranges_never_include_a_serving_endpoint() {
        let endpoints = [
            (3, Some(Stopped)),
            (70, Some(Stopped)),
            (71, None),
            (80, Some(Stopped)),
            (90, Some(Unready)),
        ];
        let withdrawals = Withdrawals::of(&endpoints.into());
        assert_eq!(
            withdrawals.ranges(),
            [(3..=70, Stopped), (80..=80, Stopped), (90..=90, Unready)]
        );
        for withdrawals in [withdrawals, Withdrawals::all(), Withdrawals::default()] {
            assert_eq!(through_map(&withdrawals), Some(withdrawals));
        }
    }

    #[test]
    fn report_is_bounded() {
        let endpoints = (0..1000).map(|id| (id, (id % 2 == 0).then_some(Stopped)));
        let withdrawals = Withdrawals::of(&endpoints.collect());
        assert_eq!(withdrawals.ranges().len(), RANGES_MAX);
        assert_eq!(through_map(&withdrawals), Some(withdrawals));
    }

    #[test]
    fn malformed_reports_are_rejected() {
        let valid = Withdrawals::all().encode().unwrap();
        for at in 1..valid.len() {
            let mut corrupt = valid.clone();
            corrupt[at] ^= 4;
            assert_eq!(Withdrawals::decode(&corrupt), None);
            assert_eq!(Withdrawals::decode(&valid[..at]), None);
        }
        let overlapping = vec![(1..=5, Stopped), (5..=9, Unready)];
        let reversed = vec![(RangeInclusive::new(9, 1), Stopped)];
        let too_many = (0..200).map(|id| (id..=id, Stopped)).collect();
        for ranges in [overlapping, reversed, too_many] {
            assert_eq!(Withdrawals::decode(&Withdrawals(ranges).encode().unwrap()), None);
        }
    }
}
