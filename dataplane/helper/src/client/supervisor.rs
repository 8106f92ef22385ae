//! Keeps a helper process running with the latest table.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_process::essential;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Connection;
use super::launch::open_log;
use super::standby::Standby;
use crate::{Error, Helper, log_file};

/// Interval at which the watchdog checks a running helper.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before the first restart. It doubles up to [`CHECK_INTERVAL`] until a helper passes a check.
const RESTART_DELAY: Duration = Duration::from_millis(20);

/// A handle to the task that starts, watches and replaces one helper. Dropping the handle leaves the helper running.
pub struct Supervisor<H: Helper>(mpsc::Sender<Order<H>>);

type Responder<T> = oneshot::Sender<Result<T, Error>>;
type Observer<S> = Box<dyn Fn(Result<&S, &Error>) + Send + Sync>;

enum Order<H: Helper> {
    Publish(H, Arc<H::Table>, Responder<H::Status>),
    Stop(PathBuf, Responder<()>),
    Release(PathBuf, Responder<()>),
}

impl<H: Helper> Supervisor<H> {
    /// Spawns the task, which stays idle until the first table is published.
    pub fn start() -> Self {
        Self::observed(|_| ())
    }

    /// Spawns the task like [`Self::start`]. `observer` receives each status and failure, also from background restarts.
    pub fn observed(observer: impl Fn(Result<&H::Status, &Error>) + Send + Sync + 'static) -> Self {
        let (orders, received) = mpsc::channel(1);
        let state = State {
            connection: None,
            version: 0,
            delay: RESTART_DELAY,
            next_check: Instant::now(),
            observer: Box::new(observer),
            logged: None,
        };
        essential::spawn("helper supervisor", state.run(received));
        Self(orders)
    }

    /// Adopts or starts a process that matches `helper`, and waits until it serves from `table`. After an error, the
    /// supervisor keeps trying in the background.
    pub async fn publish(&self, helper: H, table: Arc<H::Table>) -> Result<H::Status, Error> {
        self.order(|responder| Order::Publish(helper, table, responder))
            .await
    }

    /// [Stops](super::stop) the helper at `control` until the next table is published.
    pub async fn stop(&self, control: PathBuf) -> Result<(), Error> {
        self.order(|responder| Order::Stop(control, responder)).await
    }

    /// Leaves the helper at `control` running without supervision, until the next table is published.
    pub async fn release(&self, control: PathBuf) -> Result<(), Error> {
        self.order(|responder| Order::Release(control, responder)).await
    }

    async fn order<T>(&self, order: impl FnOnce(Responder<T>) -> Order<H>) -> Result<T, Error> {
        let (responder, response) = oneshot::channel();
        self.0.send(order(responder)).await.map_err(|_| Error::Closed)?;
        response.await.map_err(|_| Error::Closed)?
    }
}

struct State<H: Helper> {
    connection: Option<Connection<H>>,
    version: u64,
    delay: Duration,
    next_check: Instant,
    observer: Observer<H::Status>,
    /// The error of the last restart, which is not logged again.
    logged: Option<String>,
}

impl<H: Helper> State<H> {
    async fn run(mut self, mut orders: mpsc::Receiver<Order<H>>) {
        let (mut desired, mut standby) = (None, Standby::new());
        loop {
            tokio::select! {
                order = orders.recv() => match order {
                    Some(Order::Publish(helper, table, responder)) => {
                        // The standby goes first, so that it never restores an older table.
                        standby.update(&helper, &table).await;
                        drop(responder.send(self.publish(&helper, &table).await));
                        desired = Some((helper, table));
                    }
                    Some(Order::Stop(control, responder)) => {
                        desired = None;
                        let stopped = super::stop(&control).await;
                        standby = Standby::new();
                        drop(responder.send(stopped.and(self.kill().await)));
                    }
                    Some(Order::Release(control, responder)) => {
                        desired = None;
                        self.connection = None;
                        let dismissed = super::standby::dismiss(&control).await;
                        standby = Standby::new();
                        drop(responder.send(dismissed));
                    }
                    None => return,
                },
                () = self.check_due(), if desired.is_some() => if let Some((helper, table)) = &desired {
                    self.check(helper, table).await;
                    standby.update(helper, table).await;
                },
            }
        }
    }

    async fn check_due(&self) {
        match &self.connection {
            Some(connection) => drop(timeout_at(self.next_check, connection.gone()).await),
            None => sleep_until(self.next_check).await,
        }
    }

    /// Kills a helper that does not respond, and starts a helper if none is running or the running one is outdated.
    async fn check(&mut self, helper: &H, table: &Arc<H::Table>) {
        // Empty the log before it reaches the helper's file size limit.
        drop(open_log(&log_file(&helper.location().control)));
        if let Some(connection) = &self.connection {
            if let Err(error) = connection.ping().await {
                return self.discard(&error).await;
            }
            (self.delay, self.next_check) = (RESTART_DELAY, Instant::now() + CHECK_INTERVAL);
            if helper.matches(connection.identity()) {
                return;
            }
        }
        let failure = self
            .publish(helper, table)
            .await
            .err()
            .map(|error| error.to_string());
        if let Some(error) = failure.as_ref().filter(|_| failure != self.logged) {
            tracing::warn!(%error, "cannot restart the {}; retrying", H::NAME);
        }
        self.logged = failure;
    }

    async fn publish(&mut self, helper: &H, table: &Arc<H::Table>) -> Result<H::Status, Error> {
        let status = self.connect_and_send(helper, table).await;
        (self.observer)(status.as_ref());
        status
    }

    async fn connect_and_send(&mut self, helper: &H, table: &Arc<H::Table>) -> Result<H::Status, Error> {
        if self
            .connection
            .as_ref()
            .is_some_and(|running| helper.matches(running.identity()))
        {
            let status = self.send_table(table).await;
            if self.connection.is_some() {
                return status;
            }
        }
        self.connection = None;
        let (connection, origin) = Connection::adopt_or_spawn(helper)
            .await
            .inspect_err(|_| self.back_off())?;
        tracing::info!(pid = connection.pid(), ?origin, "connected to the {}", H::NAME);
        (self.connection, self.next_check) = (Some(connection), Instant::now() + CHECK_INTERVAL);
        self.send_table(table).await
    }

    /// Sends `table` with a new version, and kills the helper if it fails to acknowledge that version.
    async fn send_table(&mut self, table: &Arc<H::Table>) -> Result<H::Status, Error> {
        // Versions are at least the time in milliseconds, so that they keep increasing across restarts of meshd.
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        self.version = (self.version + 1).max(now.try_into().unwrap_or(0));
        let connection = self.connection.as_ref().ok_or(Error::Closed)?;
        match connection.send_table(self.version, Arc::clone(table)).await {
            Err(error) if !matches!(error, Error::TooLarge { .. }) => {
                self.discard(&error).await;
                Err(error)
            }
            status => status,
        }
    }

    async fn discard(&mut self, error: &Error) {
        tracing::warn!(%error, "{} has exited or is unresponsive", H::NAME);
        (self.observer)(Err(error));
        if let Err(error) = self.kill().await {
            tracing::warn!(%error, "cannot kill the {}", H::NAME);
        }
        self.back_off();
    }

    async fn kill(&mut self) -> Result<(), Error> {
        let Some(connection) = self.connection.take() else {
            return Ok(());
        };
        connection.process.kill().await
    }

    fn back_off(&mut self) {
        self.next_check = Instant::now() + self.delay;
        self.delay = (self.delay * 2).min(CHECK_INTERVAL);
    }
}
