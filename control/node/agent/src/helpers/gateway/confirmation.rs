//! Confirms to the gateway that its table is current. `gateway/availability.rs` in `mesh_proxy` acts on the silence.

use std::path::PathBuf;
use std::time::Duration;

use mesh_proxy::gateway::client;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::handle::AgentHandle;
use crate::session::SessionState;

/// Interval between two confirmations.
const INTERVAL: Duration = Duration::from_secs(1);

/// Sends confirmations to the gateway at `control` while the node has a session with a manager and the agent's event
/// loop responds. Returns once the node has stopped opening sessions.
pub async fn run(control: PathBuf, agent: AgentHandle, mut session: watch::Receiver<SessionState>) {
    while session.wait_for(SessionState::is_open).await.is_ok() {
        let begun = Instant::now();
        if control.exists() {
            agent.ping().await;
        }
        // The session must last for an interval, in which the agent applies the first assignments. After a longer
        // pause, such as a freeze of meshd, the session may have ended without meshd having noticed.
        match timeout(INTERVAL, session.changed()).await {
            Err(_) if begun.elapsed() < 3 * INTERVAL => drop(client::confirm(&control).await),
            Ok(Err(_)) => return,
            _ => {}
        }
    }
}
