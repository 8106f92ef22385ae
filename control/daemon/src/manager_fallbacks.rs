//! Finds a way to the managers for a node that cannot reach their advertised addresses, which may be private or belong
//! to the other address family.
//!
//! While the node has no session, it resolves its join addresses again, and tests them and the managers' interface
//! addresses. The tests run concurrently, so addresses that drop packets do not delay the session. Mutual TLS
//! authenticates the manager at a fallback like any other.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_agent::session::SessionState;
use mesh_rpc::known_managers::KnownManagers;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::addresses::look_up_all;
use crate::membership_file::MembershipFile;

/// Interval between DNS lookups while the node has no session.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between two rounds of connection tests.
const TEST_PAUSE: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maintains [`KnownManagers::fallbacks`] until the future is dropped.
pub async fn run(file: MembershipFile, managers: KnownManagers, session: watch::Receiver<SessionState>) {
    let (found, resolved) = watch::channel(file.now().joined_through.resolved);
    // The three loops are independent, so that a slow name server or a hung disk does not delay the tests.
    tokio::join!(
        resolve(&file, &session, found),
        file.clone().persist_updates(resolved.clone(), |it, addrs| it
            .joined_through
            .resolved
            .clone_from(addrs)),
        test(&managers, session.clone(), resolved),
    );
}

/// Resolves the join addresses at startup, after they have changed, and while the node has no session.
async fn resolve(
    file: &MembershipFile,
    session: &watch::Receiver<SessionState>,
    found: watch::Sender<Vec<SocketAddr>>,
) {
    let mut last = None;
    loop {
        let remotes = file.now().joined_through.remotes;
        if last.as_ref() != Some(&remotes) || !session.borrow().is_open() {
            let mut addrs = look_up_all(&remotes).await;
            // A name server may rotate its answers, which should not cause a write to the disk.
            addrs.sort_unstable();
            if !addrs.is_empty() || remotes.is_empty() {
                found.send_replace(addrs);
            }
            last = Some(remotes);
        }
        sleep(LOOKUP_INTERVAL).await;
    }
}

async fn test(
    managers: &KnownManagers,
    mut session: watch::Receiver<SessionState>,
    resolved: watch::Receiver<Vec<SocketAddr>>,
) {
    // The fallback that had the last session. It is kept through an outage, so that the node reconnects at once.
    let mut proven = None;
    loop {
        let (state, advertised) = (session.borrow_and_update().clone(), managers.now());
        if let SessionState::Open { manager, .. } = state {
            proven = Some(manager).filter(|addr| !advertised.contains(addr));
            for addr in managers.fallbacks().into_iter().chain([manager]) {
                managers.set_fallback(addr, proven == Some(addr));
            }
            if session.changed().await.is_err() {
                return;
            }
            continue;
        }
        let all = [
            resolved.borrow().clone(),
            managers.candidates(),
            managers.fallbacks(),
        ]
        .into_iter()
        .flatten();
        let untested: BTreeSet<_> = all
            .filter(|addr| !advertised.contains(addr) && proven != Some(*addr))
            .collect();
        let tests = untested.into_iter().map(|addr| async move {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await;
            managers.set_fallback(addr, matches!(connected, Ok(Ok(_))));
        });
        join_all(tests).await;
        sleep(TEST_PAUSE).await;
    }
}
