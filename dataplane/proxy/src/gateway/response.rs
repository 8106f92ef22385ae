//! The responses to clients.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, HeaderValue, LOCATION, WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_util::io::InspectReader;
use tower::{BoxError, ServiceExt as _};
use tower_http::compression::Compression;
use tower_http::compression::predicate::SizeAbove;

use super::clients::RequestPermit;
use super::meter::Record;
use crate::forward::{self, Lease, UploadError, headers};

/// Minimum size of a response that is compressed, in bytes.
const COMPRESSED_MIN: u16 = 1024;

/// The permits to compress, each of which takes about 300 KB. Further responses are not compressed.
static COMPRESSORS: Semaphore = Semaphore::const_new(256);

pub type Response<B = UnsyncBoxBody<Bytes, BoxError>> = hyper::Response<B>;

/// The reason why the gateway responds to a request itself. The message is public.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the request needs exactly one valid host")]
    Host,
    #[error(transparent)]
    Path(#[from] mesh_route::AmbiguousPath),
    #[error("the method or transfer coding is not supported")]
    Unsupported,
    #[error("the request has too many headers")]
    Headers,
    #[error("no route matches this host and path")]
    NoRoute,
    #[error("this host needs a connection of its own")]
    Misdirected,
    #[error("the resource has moved")]
    Moved(HeaderValue),
    #[error("your address may not use this route")]
    Forbidden,
    #[error("this route requires a user name and password")]
    Unauthorized,
    #[error("your address has too many requests in progress")]
    Limited,
    #[error("this route is disabled")]
    Disabled,
    #[error("the authentication service is not available")]
    Authenticator,
    #[error("the task sent an unsupported response")]
    Response,
    #[error(transparent)]
    Forward(#[from] forward::Error),
}

impl From<Refusal> for Response {
    fn from(refusal: Refusal) -> Self {
        use forward::Error::{NoTask, Upload};
        let mut response = text(format!("{refusal}\n"));
        *response.status_mut() = match refusal {
            Refusal::Moved(location) => {
                response.headers_mut().insert(LOCATION, location);
                StatusCode::PERMANENT_REDIRECT
            }
            Refusal::Unauthorized => {
                let challenge = HeaderValue::from_static(r#"Basic realm="Restricted", charset="UTF-8""#);
                response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
                StatusCode::UNAUTHORIZED
            }
            Refusal::Host | Refusal::Path(_) | Refusal::Forward(Upload(UploadError::Broken)) => {
                StatusCode::BAD_REQUEST
            }
            Refusal::Headers => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Refusal::Forbidden => StatusCode::FORBIDDEN,
            Refusal::NoRoute => StatusCode::NOT_FOUND,
            Refusal::Forward(Upload(UploadError::Stalled)) => StatusCode::REQUEST_TIMEOUT,
            Refusal::Forward(Upload(UploadError::TooLarge)) => StatusCode::PAYLOAD_TOO_LARGE,
            Refusal::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Refusal::Limited => StatusCode::TOO_MANY_REQUESTS,
            Refusal::Unsupported => StatusCode::NOT_IMPLEMENTED,
            Refusal::Disabled | Refusal::Authenticator | Refusal::Forward(NoTask) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Refusal::Response | Refusal::Forward(_) => StatusCode::BAD_GATEWAY,
        };
        response
    }
}

pub fn text(text: String) -> Response {
    let mut response = Response::new(boxed(Full::from(text)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub fn boxed(
    body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
) -> UnsyncBoxBody<Bytes, BoxError> {
    body.map_err(Into::into).boxed_unsync()
}

/// Compresses a textual response if the client accepts gzip.
pub async fn compress(request: &Parts, response: Response) -> Response {
    let kind = response.headers().get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is_text = (kind.starts_with("text/") && kind != "text/event-stream")
        || (["json", "xml", "javascript", "wasm"].iter().any(|it| kind.ends_with(it))
            && !kind.contains("grpc"));
    if !is_text
        || request.method == Method::HEAD
        || response.status() != StatusCode::OK
        || response.headers().contains_key(CONTENT_ENCODING)
        || headers::has_token(response.headers(), CACHE_CONTROL, "no-transform")
    {
        return response;
    }
    let Ok(permit) = COMPRESSORS.try_acquire() else { return response };
    let mut original = Some(response);
    let source = tower::service_fn(move |_| {
        std::future::ready(Ok::<_, Infallible>(original.take().unwrap_or_default()))
    });
    let layer = Compression::new(source).compress_when(SizeAbove::new(COMPRESSED_MIN));
    let Ok(mut response) = layer.oneshot(Request::from_parts(request.clone(), ())).await;
    if !response.headers().contains_key(CONTENT_ENCODING) {
        return response.map(boxed);
    }
    // A strong validator promises identical bytes (RFC 9110, section 8.8.1).
    if let Some(tag) = response.headers_mut().get_mut(ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""))
        && let Ok(weak) = [b"W/", tag.as_bytes()].concat().try_into()
    {
        *tag = weak;
    }
    response.map(|body| {
        boxed(body.map_frame(move |frame| {
            let _held = &permit;
            frame
        }))
    })
}

/// The resources that a request holds until its response has ended.
pub struct InFlight {
    pub permit: RequestPermit,
    /// `None` until the request has a route.
    pub record: Option<Record>,
    pub lease: Option<Lease>,
}

impl InFlight {
    /// Relays the new protocol after a response with status 101.
    pub async fn switch_protocols(mut self, client: OnUpgrade, backend: OnUpgrade) {
        let (Some(record), Some(lease)) = (&mut self.record, &self.lease) else { return };
        let relay = async {
            if let Ok((client, backend)) = tokio::try_join!(client, backend) {
                let client = InspectReader::new(TokioIo::new(client), |data| {
                    self.permit.connection.caller().release(data.len());
                });
                tunnel(client, TokioIo::new(backend), record).await;
            }
        };
        self.permit.connection.until_shed(lease.task.clone().while_present(relay)).await;
    }
}

/// Copies data in both directions until the task closes the connection, or either side fails.
pub async fn tunnel(
    client: impl AsyncRead + AsyncWrite,
    backend: impl AsyncRead + AsyncWrite,
    record: &mut Record,
) {
    use tokio::io::{AsyncWriteExt as _, copy, split};
    let ((mut from_client, mut to_client), (mut from_task, mut to_task)) = (split(client), split(backend));
    let upload = async {
        copy(&mut from_client, &mut to_task).await?;
        to_task.shutdown().await
    };
    let download = async {
        record.response_bytes = copy(&mut from_task, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::select! {
        biased;
        _ = download => {}
        Err(_) = upload => {}
    }
}

/// The body of a response to a client.
pub struct Download(pub UnsyncBoxBody<Bytes, BoxError>, pub Option<InFlight>);

impl Body for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.0).poll_frame(context);
        if let Some(InFlight { permit, record, .. }) = &mut self.1 {
            permit.set_working(polled.is_pending());
            match (&polled, record) {
                (Poll::Ready(Some(Ok(frame))), Some(record)) => {
                    record.response_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
                }
                (Poll::Ready(Some(Err(_))), Some(record)) => record.count(|counts| counts.reset += 1),
                _ => {}
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
