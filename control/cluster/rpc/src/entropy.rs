//! A source of random numbers for `mesh-core`, which has none of its own.

use mesh_model::id::Entropy;
use rand::RngExt;

/// An [`Entropy`] source backed by a generator that the operating system seeds.
#[derive(Debug, Clone, Copy)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn next_u128(&mut self) -> u128 {
        rand::rng().random()
    }
}
