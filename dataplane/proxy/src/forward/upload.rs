//! The body of a request. It is streamed, and a copy of a small body is kept for retries.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Version};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{BUFFER_MAX, Caller, Profile, grpc};

/// Maximum time that a client may pause in a body. It applies neither to gRPC streams nor in the request proxy.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// Time for which the rest of an unwanted HTTP/1 body is discarded. Closing a connection with unread data resets it, and
/// the client would lose the response (RFC 9112, section 9.6).
const LINGER: Duration = Duration::from_secs(5);

/// A fault of the client in sending a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UploadError {
    #[error("the request body is too large")]
    TooLarge,
    #[error("the request body has stalled")]
    Stalled,
    #[error("the request body is malformed or incomplete")]
    Broken,
}

/// The body of a client's request. The default is empty. The gateway drops trailers, because they could forge any header.
#[derive(Clone, Default)]
pub(crate) struct Upload(Option<Arc<Mutex<Source>>>);

struct Source {
    /// `None` after the end of the body.
    body: Option<Incoming>,
    caller: Caller,
    length: Option<u64>,
    limit: u64,
    received: u64,
    /// All data that has been received, or `None` once it exceeds [`BUFFER_MAX`].
    copy: Option<Vec<u8>>,
    /// The number of the only attempt that may read.
    attempt: u8,
    error: Option<UploadError>,
    /// The trailers, or `None` if they are dropped.
    trailers: Option<HeaderMap>,
    /// The time at which the latest frame was first sent.
    progress: Instant,
    /// See [`Caller::unread_uploads`].
    unread: Option<Weak<()>>,
    /// The timer that runs while the task waits for the client.
    stall: Option<Pin<Box<Sleep>>>,
    may_stall: bool,
    is_http2: bool,
    expects_continue: bool,
}

impl Upload {
    pub fn new(head: &Parts, body: Incoming, caller: &Caller, profile: &Profile) -> Self {
        Self((!body.is_end_stream()).then(|| {
            Arc::new(Mutex::new(Source {
                length: body.size_hint().exact(),
                body: Some(body),
                caller: caller.clone(),
                limit: u64::MAX,
                received: 0,
                copy: Some(Vec::new()),
                attempt: 0,
                error: None,
                stall: None,
                trailers: profile.is_transparent.then(HeaderMap::new),
                progress: Instant::now(),
                unread: Some(Arc::downgrade(&caller.unread_uploads)),
                may_stall: profile.is_transparent || grpc::is_call(head),
                is_http2: head.version == Version::HTTP_2,
                expects_continue: head.headers.contains_key(EXPECT),
            }))
        }))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the number of bytes received so far.
    pub fn received(&self) -> u64 {
        self.0.as_deref().map_or(0, |source| source.lock().received)
    }

    /// Returns the time since which the task has neither taken nor awaited data, for a request that has `started`.
    pub(super) fn idle_since(&self, started: Instant) -> Instant {
        let source = self.0.as_deref().map(Mutex::lock);
        source.map_or(started, |it| {
            if it.stall.is_some() {
                Instant::now()
            } else {
                it.progress
            }
        })
    }

    /// Returns whether any trailers are forwarded.
    pub(super) fn keeps_trailers(&self) -> bool {
        self.0
            .as_deref()
            .is_some_and(|source| source.lock().trailers.is_some())
    }

    /// Limits the body to `limit` bytes. Fails if the announced length is greater.
    pub fn limit(&self, limit: u64) -> Result<(), UploadError> {
        let Some(mut source) = self.0.as_deref().map(Mutex::lock) else {
            return Ok(());
        };
        source.limit = limit;
        if source.length > Some(limit) {
            Err(UploadError::TooLarge)
        } else {
            Ok(())
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0
            .as_deref()
            .is_none_or(|source| source.lock().body.is_none())
    }

    pub(super) fn error(&self) -> Option<UploadError> {
        self.0.as_ref()?.lock().error
    }

    /// Returns whether the body can be sent again from its start.
    pub(super) fn can_rewind(&self) -> bool {
        self.0.as_deref().is_none_or(|source| source.lock().can_rewind())
    }

    /// Detaches the previous attempt, unless that attempt has meanwhile read too much. Returns whether it did so.
    pub(super) fn rewind(&self) -> bool {
        self.0.as_deref().map(Mutex::lock).is_none_or(|mut source| {
            let can_rewind = source.can_rewind();
            source.attempt = source.attempt.wrapping_add(can_rewind.into());
            can_rewind
        })
    }

    pub(super) fn body(&self) -> UploadBody {
        UploadBody {
            source: self.0.clone(),
            attempt: self.0.as_deref().map_or(0, |it| it.lock().attempt),
            sent: 0,
        }
    }
}

impl Source {
    fn can_rewind(&self) -> bool {
        self.copy.is_some() && self.error.is_none()
    }

    fn trailers(&self) -> Option<&HeaderMap> {
        self.trailers.as_ref().filter(|it| !it.is_empty())
    }

    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, UploadError>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(Ok(None));
        };
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) else {
            let stall = self.stall.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
            self.unread = None;
            return if self.may_stall {
                Poll::Pending
            } else {
                stall.as_mut().poll(context).map(|()| Err(UploadError::Stalled))
            };
        };
        (self.stall, self.progress) = (None, Instant::now());
        let data = match frame
            .transpose()
            .map_err(|_| UploadError::Broken)?
            .map(Frame::into_data)
        {
            Some(Ok(data)) => Some(self.caller.release_frame(data)),
            Some(Err(frame)) => {
                self.trailers = self.trailers.take().and(frame.into_trailers().ok());
                None
            }
            None => None,
        };
        // hyper reports some HTTP/2 resets as the end of the body, and the task would accept the truncated body.
        if data.is_none() && self.is_http2 && !body.is_end_stream() {
            return Poll::Ready(Err(UploadError::Broken));
        }
        if data.is_none() || body.is_end_stream() {
            self.body = None;
        }
        let bytes = data.as_deref().unwrap_or_default();
        self.unread = self
            .body
            .as_ref()
            .map(|_| Arc::downgrade(&self.caller.unread_uploads));
        self.received += bytes.len() as u64;
        match &mut self.copy {
            Some(copy) if self.received <= BUFFER_MAX.into() => copy.extend_from_slice(bytes),
            copy => *copy = None,
        }
        Poll::Ready(if self.received > self.limit {
            Err(UploadError::TooLarge)
        } else {
            Ok(data)
        })
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        let is_sending = !self.expects_continue || self.received > 0;
        if let Some(mut body) = self.body.take().filter(|_| is_sending && !self.is_http2) {
            tokio::spawn(async move {
                timeout(LINGER, async { while let Some(Ok(_)) = body.frame().await {} }).await
            });
        }
    }
}

/// The body of one attempt. Any error cancels the stream, and [`Upload::error`] has its cause.
pub(super) struct UploadBody {
    source: Option<Arc<Mutex<Source>>>,
    attempt: u8,
    sent: u64,
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let this = self.get_mut();
        let Some(source) = &this.source else {
            return Poll::Ready(None);
        };
        let mut source = source.lock();
        let data = if source.attempt != this.attempt {
            Err(UploadError::Broken)
        } else if this.sent < source.received {
            source
                .copy
                .as_deref()
                .map(|copy| Some(Bytes::copy_from_slice(copy)))
                .ok_or(UploadError::Broken)
        } else {
            ready!(source.poll_data(context)).inspect_err(|error| source.error = Some(*error))
        };
        this.sent = source.received;
        if let Some(data) = data.map_err(|_| h2::Error::from(h2::Reason::CANCEL))? {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let trailers = source.trailers().cloned();
        drop(source);
        this.source = None;
        Poll::Ready(trailers.map(|it| Ok(Frame::trailers(it))))
    }

    fn is_end_stream(&self) -> bool {
        let source = self.source.as_deref().map(Mutex::lock);
        source.is_none_or(|it| it.body.is_none() && it.received == self.sent && it.trailers().is_none())
    }

    fn size_hint(&self) -> SizeHint {
        let length = self
            .source
            .as_deref()
            .map_or(Some(0), |source| source.lock().length);
        length.map_or_else(SizeHint::new, |length| {
            SizeHint::with_exact(length.saturating_sub(self.sent))
        })
    }
}
