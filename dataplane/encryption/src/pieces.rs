//! A frame of the device may be 64 KiB of TCP. It travels in pieces and is put together again, so that nobody computes
//! checksums or headers of segments; one piece that is lost takes its frame with it. Pure.
//!
//! boringtun carries what begins like an IPv4 header. So a piece begins with 20 bytes: `0x45`, 0, and its length in two bytes;
//! then in four each the piece's offset and the frame's length, and in eight the frame's number. All are big endian.

use std::collections::VecDeque;

/// Frames of one peer that may lack pieces at a time.
const OPEN_MAX: usize = 4;

/// Bytes of that header.
const HEADER: usize = 20;

/// What encryption adds to a piece: type, receiver, counter and tag.
pub const SEAL: usize = 32;

/// The outer IP and UDP header.
const OUTER: usize = 28;

/// Bytes of a frame before its IP packet: `virtio_net_hdr` and the Ethernet header.
pub const FRAME_HEADER: usize = 24;

/// Bytes of the largest frame.
pub const FRAME_MAX: usize = FRAME_HEADER + (1 << 16);

/// Bytes that an IP packet has more on the wire. One that does not fit with them takes two datagrams.
pub const OVERHEAD: u16 = 104;

const _: () = assert!(OVERHEAD as usize == OUTER + SEAL + HEADER + FRAME_HEADER);

/// Gives `each` the pieces of a frame, for a path of this MTU. All but the last are of one size.
pub fn cut(frame: &[u8], number: u64, mtu: u16, mut each: impl FnMut(&[u8])) {
    let room = usize::from(mtu.max(576)) - OUTER - SEAL - HEADER;
    let word = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
    let mut piece = Vec::with_capacity(HEADER + room);
    for (index, part) in frame.chunks(room).enumerate() {
        let header = [0x45 << 24 | word(HEADER + part.len()), word(index * room), word(frame.len())];
        piece.clear();
        piece.extend_from_slice(header.map(u32::to_be_bytes).as_flattened());
        piece.extend_from_slice(&number.to_be_bytes());
        piece.extend_from_slice(part);
        each(&piece);
    }
}

/// The frames that are coming in from one peer, the oldest first.
#[derive(Default)]
pub struct Assembly(VecDeque<OpenFrame>);

struct OpenFrame {
    number: u64,
    bytes: Vec<u8>,
    /// The protocol lets no piece come twice.
    missing: usize,
}

impl Assembly {
    /// Takes in a piece, in any order, and gives the frame that it completes.
    pub fn add(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        let (header, part) = piece.split_at_checked(HEADER)?;
        let number = u64::from_be_bytes(*header.last_chunk()?);
        let [offset, length] = [1, 2].map(|word| u32::from_be_bytes(header.as_chunks().0[word]) as usize);
        if part.len() == length {
            return Some(part.to_vec());
        }
        let place =
            self.0.iter().position(|open| open.number == number).or_else(|| self.open(number, length))?;
        let open = &mut self.0[place];
        open.bytes.get_mut(offset..)?.get_mut(..part.len())?.copy_from_slice(part);
        open.missing = open.missing.checked_sub(part.len())?;
        if open.missing == 0 { self.0.remove(place).map(|whole| whole.bytes) } else { None }
    }

    fn open(&mut self, number: u64, length: usize) -> Option<usize> {
        if length > FRAME_MAX {
            return None;
        }
        if self.0.len() == OPEN_MAX {
            self.0.pop_front();
        }
        self.0.push_back(OpenFrame { number, bytes: vec![0; length], missing: length });
        Some(self.0.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(frame: &[u8], number: u64) -> Vec<Vec<u8>> {
        let mut pieces = Vec::new();
        cut(frame, number, 1500, |piece| pieces.push(piece.to_vec()));
        pieces
    }

    fn frames(pieces: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut assembly = Assembly::default();
        pieces.iter().filter_map(|piece| assembly.add(piece)).collect()
    }

    #[test]
    fn a_frame_comes_whole_or_not_at_all() {
        let fitting = FRAME_HEADER + usize::from(1500 - OVERHEAD);
        for (length, count) in [(1, 1), (fitting, 1), (fitting + 1, 2), (FRAME_MAX, 47)] {
            let frame: Vec<u8> = (0..251).cycle().take(length).collect();
            assert_eq!(pieces(&frame, 1).len(), count);
            assert_eq!(frames(&pieces(&frame, 1)), [frame]);
        }
        let [one, two, three] = [1, 2, 3].map(|number| pieces(&[number; 4000], number.into()));
        assert_eq!(frames(&[&one[..1], &two[1..], &three].concat()), [[3; 4000]]);
        let mixed = [2, 0, 1].map(|place| [two[place].clone(), one[place].clone()]).concat();
        assert_eq!(frames(&mixed), [[2; 4000], [1; 4000]]);
        assert!(frames(&pieces(&vec![0; FRAME_MAX + 1], 1)).is_empty());
    }
}
