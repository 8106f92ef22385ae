//! The leader's inbox. Each node has a few places in it: whatever one of them says, and however much, neither keeps the
//! others' heartbeats waiting nor fills the memory.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::id::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::Input;

/// Inputs that wait for the leader,
const INBOX: usize = 4096;
/// and those of one node among them.
const PLACES: usize = 16;

/// An input that waits.
#[derive(Debug)]
pub struct Queued {
    /// The input.
    pub input: Input,
    /// Its node has this place back when the leader has taken it out.
    _place: Option<OwnedSemaphorePermit>,
}

/// The leader has ended.
#[derive(Debug)]
pub struct Ended;

/// The way in; clones lead to the same leader.
#[derive(Debug, Clone)]
pub struct Inbox {
    inputs: mpsc::Sender<Queued>,
    places: Arc<Mutex<HashMap<NodeId, Arc<Semaphore>>>>,
}

impl Inbox {
    /// An inbox, and where the leader takes out what is in it.
    pub fn new() -> (Self, mpsc::Receiver<Queued>) {
        let (inputs, queued) = mpsc::channel(INBOX);
        (Self { inputs, places: Arc::default() }, queued)
    }

    /// Puts in what a node says, as soon as it has a place.
    pub async fn put(&self, node: NodeId, input: Input) -> Result<(), Ended> {
        let places = {
            let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(places.entry(node).or_insert_with(|| Arc::new(Semaphore::new(PLACES))))
        };
        let place = places.acquire_owned().await.map_err(|_| Ended)?;
        self.inputs.send(Queued { input, _place: Some(place) }).await.map_err(|_| Ended)
    }

    /// Puts in what this manager says itself.
    pub async fn put_own(&self, input: Input) -> Result<(), Ended> {
        self.inputs.send(Queued { input, _place: None }).await.map_err(|_| Ended)
    }

    /// Waits until the leader has ended.
    pub async fn ended(&self) {
        self.inputs.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use mesh_core::id::SessionId;
    use mesh_core::leader::Event;

    use super::*;

    #[test]
    fn a_node_that_says_more_than_is_taken_in_keeps_no_other_waiting() {
        let (inbox, mut queued) = Inbox::new();
        let says = |node: u128| {
            let node = NodeId::from_bits(node);
            let beat = Event::Heartbeat { node, session: SessionId::from_bits(1) };
            inbox.put(node, Input::Said(beat)).now_or_never().is_some()
        };
        assert_eq!((0..INBOX).take_while(|_| says(1)).count(), PLACES);
        assert!(says(2));
        drop(queued.try_recv().unwrap());
        assert!(says(1) && !says(1), "what was taken out left a place");
    }
}
