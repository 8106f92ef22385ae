//! The images of a node: a store of layers, configurations and references in one directory.
//!
//! [`Store::load`] takes what `docker save` writes and OCI layouts, [`Store::import`] the tar of a root file system,
//! [`Store::add_pulled`] what came from a registry; [`Store::save`] writes what `docker load` takes. A layer is unpacked
//! once, in the form that overlayfs stacks (`extract`), so [`Store::resolve`] gives directories that can be mounted as they
//! are.
//!
//! Everything here blocks. Reading takes no lock, since every file is written whole under its final name; a change takes
//! the store's lock ([`Writer`]), also against other processes. A process that is killed leaves only drafts, which
//! the next writer removes. This crate knows nothing of tasks: who removes images says which are in use.

mod archive;
mod changes;
mod compression;
mod config;
mod digest;
mod error;
mod extract;
mod free_space;
mod layer;
mod load;
mod manifest;
mod manifest_chain;
mod pulled;
pub mod registry;
mod save;
mod store;
mod writer;

pub use self::config::{Healthcheck, ImageConfig};
pub use self::digest::Digest;
pub use self::error::ImageError;
pub use self::load::Loaded;
pub use self::manifest::Descriptor;
pub use self::manifest_chain::{Followed, ManifestChain};
pub use self::pulled::PulledImage;
pub use self::store::{Details, Image, Store, Summary, normalize};
pub use self::writer::{InUse, Removal, Removed, UseLock, Writer};
