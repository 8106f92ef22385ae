//! Follows a manager's store, and turns its changes into Docker's events.
//!
//! The daemon starts one [`EventHistory`] on each manager. The API server reads that history, and follows the store
//! itself for as long as a client streams events, logs or a rollout.

mod events;
mod history;
mod store;

pub use self::events::ClusterEvents;
pub use self::history::{EventHistory, Snapshot};
pub use self::store::{ReplicatedStore, StoreEvent};
