//! Splits frames into pieces that fit the path MTU, and reassembles them. Performs no I/O.
//!
//! If one piece is lost, the whole frame is lost. After the common header, a piece has its offset in the frame (4
//! bytes), the frame's length (4) and the frame's number (8).

use std::collections::VecDeque;

use super::{FRAME_MAX, capacity};

/// Maximum number of partly received frames that are buffered for reassembly, per peer.
const MAX_PARTIAL_FRAMES: usize = 4;

/// Size in bytes of the header that starts each piece of a split frame.
pub const HEADER: usize = 20;

/// Splits a frame to fit `mtu` and calls `each` with every piece. All pieces except the last have the same size.
pub fn split_frame(frame: &[u8], number: u64, mtu: u16, mut each: impl FnMut(&[u8])) {
    let payload_size = capacity(mtu) - HEADER;
    let word = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
    let mut piece = Vec::with_capacity(HEADER + payload_size);
    for (index, part) in frame.chunks(payload_size).enumerate() {
        let header = [
            0x45 << 24 | word(HEADER + part.len()),
            word(index * payload_size),
            word(frame.len()),
        ];
        piece.clear();
        piece.extend_from_slice(header.map(u32::to_be_bytes).as_flattened());
        piece.extend_from_slice(&number.to_be_bytes());
        piece.extend_from_slice(part);
        each(&piece);
    }
}

/// Reassembly buffer for the incomplete frames from one peer, oldest first.
#[derive(Default)]
pub struct Reassembler(VecDeque<PartialFrame>);

struct PartialFrame {
    number: u64,
    bytes: Vec<u8>,
    /// Number of bytes still missing. `WireGuard`'s replay protection guarantees that no piece is counted twice.
    missing: usize,
}

impl Reassembler {
    /// Adds a received piece of a frame. Returns the whole frame once all of its pieces have arrived, in any order.
    pub fn add(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        let (header, part) = piece.split_at_checked(HEADER)?;
        let number = u64::from_be_bytes(*header.last_chunk()?);
        let [offset, length] = [1, 2].map(|word| u32::from_be_bytes(header.as_chunks().0[word]) as usize);
        if part.len() == length {
            return Some(part.to_vec());
        }
        let position_in_queue = self
            .0
            .iter()
            .position(|open| open.number == number)
            .or_else(|| self.open(number, length))?;
        let open = &mut self.0[position_in_queue];
        open.bytes
            .get_mut(offset..)?
            .get_mut(..part.len())?
            .copy_from_slice(part);
        open.missing = open.missing.checked_sub(part.len())?;
        if open.missing == 0 {
            self.0.remove(position_in_queue).map(|whole| whole.bytes)
        } else {
            None
        }
    }

    fn open(&mut self, number: u64, length: usize) -> Option<usize> {
        if length > FRAME_MAX {
            return None;
        }
        if self.0.len() == MAX_PARTIAL_FRAMES {
            self.0.pop_front();
        }
        self.0.push_back(PartialFrame {
            number,
            bytes: vec![0; length],
            missing: length,
        });
        Some(self.0.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framing::{FRAME_HEADER, OVERHEAD};

    fn pieces(frame: &[u8], number: u64) -> Vec<Vec<u8>> {
        let mut pieces = Vec::new();
        split_frame(frame, number, 1500, |piece| pieces.push(piece.to_vec()));
        pieces
    }

    fn frames(pieces: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut reassembler = Reassembler::default();
        pieces.iter().filter_map(|piece| reassembler.add(piece)).collect()
    }

    #[test]
    fn frame_is_reassembled_only_if_all_of_its_pieces_arrive() {
        let fitting = FRAME_HEADER + usize::from(1500 - OVERHEAD);
        for (length, count) in [(1, 1), (fitting, 1), (fitting + 1, 2), (FRAME_MAX, 47)] {
            let frame: Vec<u8> = (0..251).cycle().take(length).collect();
            assert_eq!(pieces(&frame, 1).len(), count);
            assert_eq!(frames(&pieces(&frame, 1)), [frame]);
        }
        let [one, two, three] = [1, 2, 3].map(|number| pieces(&[number; 4000], number.into()));
        assert_eq!(frames(&[&one[..1], &two[1..], &three].concat()), [[3; 4000]]);
        let mixed = [2, 0, 1]
            .map(|position_in_queue| [two[position_in_queue].clone(), one[position_in_queue].clone()])
            .concat();
        assert_eq!(frames(&mixed), [[2; 4000], [1; 4000]]);
        assert!(frames(&pieces(&vec![0; FRAME_MAX + 1], 1)).is_empty());
    }
}
