//! The production implementation of the node's network: the dataplane, the DNS server process and the encryption server
//! process.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_dataplane::desired::DNS_SERVER;
use mesh_dataplane::{ApplyErrors, Dataplane, DataplaneError, Report};
use mesh_dns::client::{ControlError, DnsControl, Launch};
use mesh_dns::kernel_names::KernelNames;
use mesh_dns::table::{NODE, Table};
use mesh_process::essential;
use mesh_rpc::clock::now;
use tokio::sync::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::encryption::Encryption;
use super::node_network::{DesiredNetwork, NetworkError, NodeNetwork};
use super::resolver_config::DNS_PORT;

/// The hidden `meshd` subcommand that runs the DNS server.
pub const DNS_SUBCOMMAND: &str = "dns-server";

/// Delay before the DNS server is restarted after it has exited.
const RESTART_DELAY: Duration = Duration::from_millis(200);

/// A handle to the node's dataplane, DNS server and overlay encryption. Clones share the same state.
#[derive(Clone)]
pub struct Network {
    dataplane: Arc<Dataplane>,
    /// DNS table that was last sent to the dataplane.
    names_in_kernel: Arc<Mutex<Option<Arc<Table>>>>,
    dns: Arc<Dns>,
    pub encryption: Encryption,
}

impl Network {
    /// Creates a handle to this node's dataplane, DNS server and overlay encryption. `run_dir` holds the DNS server's
    /// socket and files. `own` is the address at which this node listens for other nodes.
    pub fn new(dataplane: Arc<Dataplane>, encryption: Encryption, run_dir: &Path, own: SocketAddr) -> Self {
        let launch = dns_launch(run_dir, &dataplane, own);
        let dns = Arc::new(Dns { launch, state: Mutex::default() });
        Self { dataplane, names_in_kernel: Arc::default(), dns, encryption }
    }

    /// Stops the DNS server permanently when the node leaves the cluster. Fails if the exit request fails.
    pub async fn stop_dns(&self) -> Result<(), ControlError> {
        let mut state = self.dns.state.lock().await;
        // Clear `last_table` so that the DNS server stays stopped. As long as `last_table` holds a DNS table,
        // `restart_on_exit` restarts the server after every exit.
        state.last_table = None;
        state.server = None;
        stop_dns_server(&self.dns.launch.control).await
    }
}

/// Stops the DNS server whose control socket is `control`. Succeeds if no server is listening there.
pub async fn stop_dns_server(control: &Path) -> Result<(), ControlError> {
    match DnsControl::connect(control).await {
        Ok(server) => server.exit().await,
        Err(ControlError::Connect { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the path of the DNS server's control socket.
pub fn dns_socket(run_dir: &Path) -> PathBuf {
    run_dir.join("dns.sock")
}

/// Removes the DNS server's socket, lock, table and log files. Errors are logged.
pub fn remove_dns_files(run_dir: &Path) {
    for name in ["dns.sock", "dns.sock.lock", "dns.table", "dns.log"] {
        let path = run_dir.join(name);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "cannot remove one of the DNS server's files");
            }
            _ => {}
        }
    }
}

fn dns_launch(run_dir: &Path, dataplane: &Dataplane, own: SocketAddr) -> Launch {
    Launch {
        exe: PathBuf::from("/proc/self/exe"),
        subcommand: vec![OsString::from(DNS_SUBCOMMAND)],
        netns: Some(dataplane.dns_netns()),
        maps: dataplane.map_directory(),
        listen: SocketAddr::new(DNS_SERVER.into(), DNS_PORT),
        node: Some(SocketAddr::new(NODE.into(), DNS_PORT)),
        control: dns_socket(run_dir),
        state: run_dir.join("dns.table"),
        hold: Some(own),
        log: run_dir.join("dns.log"),
    }
}

impl Network {
    /// Sends the DNS table to the eBPF programs and to the DNS server, which handles the queries that the programs
    /// cannot answer. A failure of either update does not prevent the other.
    async fn publish_dns(&self, table: &Arc<Table>) -> Result<(), String> {
        let in_kernel = self.publish_dns_to_kernel(table).await;
        self.dns.publish(table).await.map_err(|error| error.to_string())?;
        in_kernel.map_err(|error| error.to_string())
    }

    async fn publish_dns_to_kernel(&self, table: &Arc<Table>) -> Result<(), DataplaneError> {
        let mut known = self.names_in_kernel.lock().await;
        let KernelNames { networks, names, all } = KernelNames::new(table, known.as_deref());
        *known = Some(Arc::clone(table));
        // Write the changed DNS names to the eBPF maps. Recording the table as written beforehand is safe, because the
        // dataplane retries failed entries during the next update.
        self.dataplane.change_names(networks, names, all).await
    }
}

impl NodeNetwork for Network {
    async fn apply(&self, view: &DesiredNetwork) -> Result<BTreeSet<u32>, NetworkError> {
        let applied = self.dataplane.apply(view.state.clone()).await;
        self.encryption.apply(view.encryption.as_ref()).await;
        let left_out =
            |report: Report| report.left_out.iter().filter_map(|problem| problem.endpoint).collect();
        let made = applied.map(left_out).map_err(|errors| network_error(&errors));
        if let Err(NetworkError { endpoints: None, .. }) = &made {
            return made;
        }
        // Publish the DNS table even if some tasks could not be connected to the network. DNS then briefly returns
        // unreachable addresses for those tasks. The same happens after a task crashes.
        let named = self.publish_dns(&view.names).await;
        match (made, named) {
            (made, Ok(())) => made,
            (Ok(left_out), Err(error)) => Err(NetworkError {
                message: format!("cannot update the DNS table: {error}"),
                endpoints: Some(left_out),
            }),
            (Err(made), Err(error)) => {
                Err(NetworkError { message: format!("{made}; cannot update the DNS table: {error}"), ..made })
            }
        }
    }
}

fn network_error(errors: &ApplyErrors) -> NetworkError {
    let endpoint = |error: &DataplaneError| match error {
        DataplaneError::Endpoint { id, .. } => Some(*id),
        _ => None,
    };
    let endpoints = errors.errors.iter().map(endpoint).collect();
    NetworkError { message: errors.to_string(), endpoints }
}

struct Dns {
    launch: Launch,
    state: Mutex<DnsState>,
}

#[derive(Default)]
struct DnsState {
    server: Option<DnsControl>,
    /// A guard that cancels the current `restart_on_exit` task when it is replaced, so that only one such task runs.
    supervisor: Option<DropGuard>,
    /// The DNS table that was last sent to the DNS server, without its version number.
    last_table: Option<Arc<Table>>,
    version: u64,
}

impl Dns {
    /// Sends `table` to the DNS server, unless the server already has the same DNS table.
    async fn publish(self: &Arc<Self>, table: &Arc<Table>) -> Result<(), ControlError> {
        let mut state = self.state.lock().await;
        if state.server.is_some() && state.last_table.as_ref() == Some(table) {
            return Ok(());
        }
        self.send_table(&mut state, table).await
    }

    async fn send_table(
        self: &Arc<Self>,
        state: &mut DnsState,
        table: &Arc<Table>,
    ) -> Result<(), ControlError> {
        let server = match state.server.clone() {
            Some(server) => server,
            None => self.find().await?,
        };
        // Give the DNS table a version that is at least the current time in milliseconds, so that versions keep
        // increasing across daemon restarts.
        state.version = (state.version + 1).max(now().0 / 1_000_000);
        let numbered = Table { version: state.version, ..Table::clone(table) };
        server.publish(&numbered).await.inspect_err(|_| state.server = None)?;
        state.last_table = Some(Arc::clone(table));
        if state.server.is_none() {
            state.server = Some(server.clone());
            let replaced = CancellationToken::new();
            drop(state.supervisor.replace(replaced.clone().drop_guard()));
            essential::spawn(
                "DNS server supervisor",
                restart_on_exit(Arc::downgrade(self), server, replaced),
            );
        }
        Ok(())
    }

    async fn find(&self) -> Result<DnsControl, ControlError> {
        let (server, origin) = DnsControl::adopt_or_spawn(&self.launch).await?;
        tracing::info!(pid = server.pid(), ?origin, "connected to the DNS server");
        Ok(server)
    }
}

/// Waits for the DNS server to exit, and then restarts it with the last table. The server is not restarted if the
/// `Network` has been dropped, `Network::stop_dns` has been called or `replaced` has been cancelled.
///
/// The future is boxed because a restart calls this function recursively.
fn restart_on_exit(
    dns: Weak<Dns>,
    server: DnsControl,
    replaced: CancellationToken,
) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    let restart = async move {
        server.gone().await;
        drop(server);
        restart_with_retry(dns).await;
    };
    Box::pin(async move {
        replaced.run_until_cancelled(restart).await;
    })
}

async fn restart_with_retry(dns: Weak<Dns>) {
    loop {
        tokio::time::sleep(RESTART_DELAY).await;
        let Some(dns) = dns.upgrade() else { return };
        let mut state = dns.state.lock().await;
        state.server = None;
        let Some(table) = state.last_table.clone() else { return };
        match dns.send_table(&mut state, &table).await {
            // The DNS server is running again, so stop retrying. `send_table` has spawned a new tokio task that will
            // restart the server if it exits again.
            Ok(()) => return,
            Err(error) => tracing::warn!(%error, "cannot restart the DNS server; retrying"),
        }
    }
}
