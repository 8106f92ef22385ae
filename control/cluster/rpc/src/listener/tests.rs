//! Tests the limits for unauthenticated and unresponsive clients.

use mesh_identity::ReloadableTls;
use mesh_identity::tls::{joiner_config, server_name};
use mesh_model::spec::Role;
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use super::*;
use crate::testing::manager_tls;

/// Starts a TLS server that offers no gRPC services. Returns the server's address and TLS identity.
async fn endpoint() -> (SocketAddr, ReloadableTls) {
    let tls = manager_tls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let is_node: IsNodeAddress = Arc::new(|_| false);
    let config = tls.server_config().unwrap();
    tokio::spawn(serve(
        listener,
        config,
        is_node,
        Routes::default(),
        CancellationToken::new(),
    ));
    (addr, tls)
}

/// Reads until the server closes the connection, and returns the time since `begun`.
async fn lifetime(mut stream: impl AsyncReadExt + Unpin, begun: Instant) -> Duration {
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received).await;
    begun.elapsed()
}

/// Opens an HTTP/2 connection that sends only the preface, and returns the time until the server closes it.
async fn lifetime_of_silent(addr: SocketAddr, tls: ClientConfig) -> Duration {
    let begun = Instant::now();
    let tcp = TcpStream::connect(addr).await.unwrap();
    let mut silent = TlsConnector::from(Arc::new(tls))
        .connect(server_name(Role::Manager), tcp)
        .await
        .unwrap();
    // The HTTP/2 connection preface and an empty SETTINGS frame (RFC 9113, section 3.4).
    silent
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    lifetime(silent, begun).await
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_connections_time_out() {
    let (addr, tls) = endpoint().await;
    let begun = Instant::now();
    let silent = lifetime(TcpStream::connect(addr).await.unwrap(), begun).await;
    assert!(silent <= HANDSHAKE_TIMEOUT + Duration::from_secs(1), "{silent:?}");

    let anonymous = joiner_config(tls.trusted().join_token_root(), None).unwrap();
    let idle = lifetime_of_silent(addr, anonymous).await;
    assert!(idle <= ANONYMOUS_LIFETIME + Duration::from_secs(1), "{idle:?}");
}

#[tokio::test(start_paused = true)]
async fn node_that_ignores_pings_is_disconnected() {
    let (addr, tls) = endpoint().await;
    let gone = tokio::time::timeout(
        Duration::from_mins(10),
        lifetime_of_silent(addr, tls.client_config().unwrap()),
    );
    let gone = gone.await.expect("the server should close the connection");
    assert!(
        gone <= KEEP_ALIVE + KEEP_ALIVE_TIMEOUT + Duration::from_secs(1),
        "{gone:?}"
    );
}

#[tokio::test]
async fn only_unauthenticated_clients_have_byte_limit() {
    let (addr, tls) = endpoint().await;
    let anonymous = joiner_config(tls.trusted().join_token_root(), None).unwrap();
    // The preface and settings, 160 KiB of frames of an unknown type, and a ping.
    let ignored = [&b"\0\x40\0\xf0\0\0\0\0\0"[..], &[0; 16 << 10]]
        .concat()
        .repeat(10);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let sent = [&preface[..], &ignored, b"\0\0\x08\x06\0\0\0\0\0pingpong"].concat();
    for (config, is_served) in [(anonymous, false), (tls.client_config().unwrap(), true)] {
        let tcp = TcpStream::connect(addr).await.unwrap();
        let mut stream = TlsConnector::from(Arc::new(config))
            .connect(server_name(Role::Manager), tcp)
            .await
            .unwrap();
        let ping = async {
            stream.write_all(&sent).await?;
            stream.flush().await?;
            let mut received = Vec::new();
            while !received.ends_with(b"pingpong") {
                received.push(stream.read_u8().await?);
            }
            io::Result::Ok(())
        };
        assert_eq!(ping.await.is_ok(), is_served);
    }
}
