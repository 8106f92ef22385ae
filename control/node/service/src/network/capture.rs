//! Captures a task's packets and sends them in Docker's multiplexed stream format. Stdout carries a pcap file or one
//! line per packet, and stderr carries status messages.

mod pcap;
mod summary;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use mesh_api::engine::frames::{FrameKind, encode};
use mesh_dataplane::capture::{Capture, CapturedPacket};
use mesh_dataplane::netns::{Netns, NetnsError};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

/// Maximum number of concurrent captures on one node.
const CAPTURES_MAX: usize = 8;
static PERMITS: Semaphore = Semaphore::const_new(CAPTURES_MAX);

/// Idle time after which the capture checks that the task still exists. It is also the minimum time between warnings
/// about lost packets.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The parameters of a packet capture.
#[derive(Debug, Clone)]
pub struct CaptureRequest {
    /// The path of the task's network namespace. The capture ends when the namespace disappears.
    pub netns: PathBuf,
    /// If set, only TCP and UDP packets from or to this port are captured.
    pub port: Option<u16>,
    /// Number of packets after which the capture ends.
    pub count: Option<u64>,
    /// Whether to output one line of text per packet instead of a pcap file.
    pub text: bool,
}

/// The reason why a capture could not be started.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// The limit on concurrent captures has been reached.
    #[error("{CAPTURES_MAX} other captures are running on this task's node: stop one and try again")]
    Busy,
    /// The task's network namespace could not be opened.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The packet socket could not be opened.
    #[error("cannot open a packet socket: {0}")]
    Socket(#[from] io::Error),
}

/// Starts a capture and returns its output in Docker's multiplexed stream format. Dropping the stream stops the
/// capture. Fails if too many captures are running, or if the network namespace or the packet socket cannot be opened.
pub fn start(request: CaptureRequest) -> Result<impl Stream<Item = Bytes>, CaptureError> {
    let permit = PERMITS.try_acquire().map_err(|_| CaptureError::Busy)?;
    let capture = Capture::open(&Netns::open(&request.netns)?, request.port)?;
    let header = (!request.text).then(|| encode(FrameKind::Stdout, &pcap::header()));
    let session = Session {
        capture,
        request,
        captured: 0,
        lost: 0,
        lost_reported: 0,
        next_loss_report: Instant::now(),
        _permit: permit,
    };
    let frames = stream::unfold(
        Some(session),
        |session| async move { Some(session?.step().await) },
    );
    Ok(stream::iter(header).chain(frames).map(Bytes::from))
}

struct Session {
    capture: Capture,
    request: CaptureRequest,
    captured: u64,
    lost: u32,
    lost_reported: u32,
    next_loss_report: Instant,
    _permit: SemaphorePermit<'static>,
}

impl Session {
    /// Waits for the next frame of the capture's output stream. Returns the frame and `Some(self)`, or the last frame
    /// and `None` if the capture has ended.
    async fn step(mut self) -> (Vec<u8>, Option<Self>) {
        while self.request.count != Some(self.captured) {
            if self.lost != self.lost_reported && self.next_loss_report <= Instant::now() {
                self.lost_reported = self.lost;
                self.next_loss_report = Instant::now() + CHECK_INTERVAL;
                return (
                    note(&format!(
                        "WARNING: {} packets missed so far because the capture could not keep up",
                        self.lost
                    )),
                    Some(self),
                );
            }
            match timeout(CHECK_INTERVAL, self.capture.next()).await {
                Ok(Ok(packet)) => return (self.frame(&packet), Some(self)),
                Ok(Err(error)) => {
                    return (
                        encode(
                            FrameKind::Error,
                            format!("packet capture failed: {error}").as_bytes(),
                        ),
                        None,
                    );
                }
                Err(_) if Netns::open(&self.request.netns).is_ok() => {}
                Err(_) => return (note(&format!("The task has ended. {}", self.totals())), None),
            }
        }
        (note(&self.totals()), None)
    }

    fn frame(&mut self, packet: &CapturedPacket) -> Vec<u8> {
        self.captured += 1;
        self.lost = packet.lost;
        let shown = if self.request.text {
            summary::line(packet).into_bytes()
        } else {
            pcap::record(packet)
        };
        encode(FrameKind::Stdout, &shown)
    }

    fn totals(&self) -> String {
        format!("Packets captured: {}, missed: {}", self.captured, self.lost)
    }
}

fn note(text: &str) -> Vec<u8> {
    encode(FrameKind::Stderr, text.as_bytes())
}
