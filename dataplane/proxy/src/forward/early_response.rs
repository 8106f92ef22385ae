//! Receives the response of a task that has closed its HTTP/1 connection during an upload (RFC 9112, section 9.5).

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream whose writes block once the peer has closed it. After a failed write, hyper would not read the response that
/// has already arrived. The end of the stream wakes the reader instead.
pub(super) struct ReadToEnd<S> {
    stream: S,
    /// Whether a write has consumed the socket's error. A response that the reset has cut off must not look complete.
    is_reset: bool,
}

impl<S> ReadToEnd<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            is_reset: false,
        }
    }

    fn block_if_closed<T>(&mut self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match ready!(written) {
            Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                self.is_reset |= error.kind() == ErrorKind::ConnectionReset;
                Poll::Pending
            }
            result => Poll::Ready(result),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadToEnd<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let is_cut_off = self.is_reset && before > 0 && buffer.remaining() == before;
        Poll::Ready(if is_cut_off {
            Err(ErrorKind::ConnectionReset.into())
        } else {
            Ok(())
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadToEnd<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, data);
        self.block_if_closed(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.block_if_closed(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;
    use std::time::Duration;

    use http_body_util::BodyExt as _;
    use hyper::Request;
    use hyper::client::conn::http1;
    use hyper_util::rt::TokioIo;
    use socket2::SockRef;
    use tokio::net::TcpStream;

    use super::*;

    /// Returns a stream whose peer has sent `response` and a reset. Tokio has not noticed that the stream is readable.
    async fn reset_after(response: &str) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut task, _) = listener.accept().unwrap();
        task.write_all(response.as_bytes()).unwrap();
        SockRef::from(&task).set_linger(Some(Duration::ZERO)).unwrap();
        stream
    }

    /// Returns the status of the response, and whether its body is complete.
    async fn upload(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Option<(u16, bool)> {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        let response = sender.send_request(Request::post("/").body("tea".to_owned()).unwrap());
        tokio::spawn(connection);
        let response = response.await.ok()?;
        Some((
            response.status().as_u16(),
            response.into_body().collect().await.is_ok(),
        ))
    }

    #[tokio::test]
    async fn response_survives_failed_write() {
        for (response, expected) in [
            (
                "HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno",
                Some((413, true)),
            ),
            ("HTTP/1.1 200 OK\r\n\r\nhalf", Some((200, false))),
            ("", None),
        ] {
            assert_eq!(
                upload(ReadToEnd::new(reset_after(response).await)).await,
                expected
            );
        }
    }

    #[tokio::test]
    async fn hyper_loses_response_without_wrapper() {
        assert_eq!(
            upload(reset_after("HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n").await).await,
            None
        );
    }
}
