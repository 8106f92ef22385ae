//! Prints the notices about a stack's files, except those that its current revision has had too.

use std::collections::BTreeSet;

use mesh_compose::ComposeError;
use sha2::{Digest, Sha256};

use crate::output::Output;

/// The notices of one command.
#[derive(Debug, Default)]
pub struct Notices {
    /// The digests of the notices to omit.
    known: BTreeSet<u32>,
    /// The digests of all notices so far, which the next revision stores.
    pub digests: BTreeSet<u32>,
}

impl Notices {
    pub fn omitting(known: BTreeSet<u32>) -> Self {
        Self {
            known,
            digests: BTreeSet::new(),
        }
    }

    /// Records the notice `text`, and returns whether to print it.
    pub fn is_new(&mut self, text: &str) -> bool {
        let hash = Sha256::digest(text);
        let digest = u32::from_be_bytes(std::array::from_fn(|index| hash[index]));
        self.digests.insert(digest);
        !self.known.contains(&digest)
    }

    pub fn note(&mut self, text: &str, output: &mut Output) {
        if self.is_new(text) {
            output.note(text);
        }
    }

    /// Prints the new ones among `warnings`. A warning stays the same if it moves to another line.
    pub fn warn(&mut self, warnings: &[ComposeError], output: &mut Output) {
        for warning in warnings {
            if self.is_new(&format!("{}: {}", warning.key, warning.message)) {
                output.note(&format!("warning: {warning}"));
            }
        }
    }
}
