//! A task's packets as a stream of Docker's frames: a pcap file or lines on standard output, notes on standard error.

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

/// Captures on one node at once.
const CAPTURES_MAX: usize = 8;
static PLACES: Semaphore = Semaphore::const_new(CAPTURES_MAX);

/// Silence after which the task is looked for, and the pause between two notes of losses.
const PAUSE: Duration = Duration::from_secs(1);

/// What is to be captured.
#[derive(Debug, Clone)]
pub struct CaptureRequest {
    /// Where the task's network namespace is bound. The capture ends when it is there no more.
    pub netns: PathBuf,
    /// Only TCP and UDP from or to this port.
    pub port: Option<u16>,
    /// The capture ends after so many packets.
    pub count: Option<u64>,
    /// A line for each packet instead of a pcap file.
    pub text: bool,
}

/// Why a capture does not begin.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// There are too many.
    #[error("{CAPTURES_MAX} other captures run on this task's node: end one of them")]
    Busy,
    /// The task has no namespace.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The kernel refuses.
    #[error("cannot open a packet socket: {0}")]
    Socket(#[from] io::Error),
}

/// Begins a capture, which runs no longer than the stream is there.
pub fn start(request: CaptureRequest) -> Result<impl Stream<Item = Bytes>, CaptureError> {
    let place = PLACES.try_acquire().map_err(|_| CaptureError::Busy)?;
    let capture = Capture::open(&Netns::open(&request.netns)?, request.port)?;
    let header = (!request.text).then(|| encode(FrameKind::Stdout, &pcap::header()));
    let session = Session {
        capture,
        request,
        captured: 0,
        lost: 0,
        lost_told: 0,
        next_note: Instant::now(),
        _place: place,
    };
    let frames = stream::unfold(Some(session), |session| async move { Some(session?.step().await) });
    Ok(stream::iter(header).chain(frames).map(Bytes::from))
}

struct Session {
    capture: Capture,
    request: CaptureRequest,
    captured: u64,
    lost: u32,
    lost_told: u32,
    next_note: Instant,
    _place: SemaphorePermit<'static>,
}

impl Session {
    /// The next frame, and the session unless that is the last.
    async fn step(mut self) -> (Vec<u8>, Option<Self>) {
        while self.request.count != Some(self.captured) {
            if self.lost != self.lost_told && self.next_note <= Instant::now() {
                (self.lost_told, self.next_note) = (self.lost, Instant::now() + PAUSE);
                return (
                    note(&format!("WARNING: {} packets came too fast to be captured so far", self.lost)),
                    Some(self),
                );
            }
            match timeout(PAUSE, self.capture.next()).await {
                Ok(Ok(packet)) => return (self.frame(&packet), Some(self)),
                Ok(Err(error)) => {
                    return (
                        encode(FrameKind::Error, format!("the capture has failed: {error}").as_bytes()),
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
        (self.captured, self.lost) = (self.captured + 1, packet.lost);
        let shown = if self.request.text { summary::line(packet).into_bytes() } else { pcap::record(packet) };
        encode(FrameKind::Stdout, &shown)
    }

    fn totals(&self) -> String {
        format!("Packets captured: {}, missed: {}", self.captured, self.lost)
    }
}

fn note(text: &str) -> Vec<u8> {
    encode(FrameKind::Stderr, text.as_bytes())
}
