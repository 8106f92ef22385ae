//! The floods of API users, who connect with their certificates.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, iter};

use mesh_identity::certificate_from_pem;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};

use super::World;
use crate::ingress::on;

type Connection = StreamOwned<ClientConnection, TcpStream>;

/// Sends `text` on a new connection of `user`.
fn send(world: &World, user: &str, text: &str) -> Connection {
    let read = |file: &str| fs::read_to_string(world.users.path().join(user).join(file)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate_from_pem(&read("ca.pem")).unwrap()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(read("key.pem").as_bytes()).unwrap();
    let chain = vec![certificate_from_pem(&read("cert.pem")).unwrap()];
    let config = ClientConfig::builder().with_root_certificates(roots).with_client_auth_cert(chain, key);
    let tls = ClientConnection::new(Arc::new(config.unwrap()), "n1".try_into().unwrap()).unwrap();
    let socket = world.lab.client(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap();
    // With a small window, unread responses stay in the manager's memory instead of the kernel's.
    socket.set_recv_buffer_size(4096).unwrap();
    socket.set_tcp_nodelay(true).unwrap();
    socket.connect(&on(1, 2376).into()).unwrap();
    let mut stream = StreamOwned::new(tls, TcpStream::from(socket));
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

fn request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n")
}

/// Sends a request as eve, and returns the connection if the status is 200.
fn get(world: &World, path: &str) -> Option<Connection> {
    let (mut stream, mut status) = (send(world, "eve", &request(path)), [0; 12]);
    stream.read_exact(&mut status).unwrap();
    status.ends_with(b"200").then_some(stream)
}

/// Waits until the manager makes the request `text` of `user` wait, and returns that connection.
fn wait_for_delay(world: &World, user: &str, text: &str) -> Connection {
    world.lab.wait("a request to be delayed", || {
        let mut stream = send(world, user, text);
        stream.sock.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        stream.read(&mut [0]).is_err().then_some(stream)
    })
}

fn wait_for_response(world: &World, mut delayed: Connection) {
    world.lab.wait("the delayed response", || delayed.read_exact(&mut [0]).ok());
}

pub fn connections(world: &World, check: &dyn Fn()) {
    let held = ["/events", "/_ping"].map(|path| iter::from_fn(|| get(world, path)).collect::<Vec<_>>());
    assert!(held[0].len() == 192 && held[1].len() >= 191, "{:?}", held.each_ref().map(Vec::len));
    check();
    drop(held);
    world.lab.wait("eve to get a stream again", || get(world, "/events"));
}

pub fn large_bodies(world: &World, check: &dyn Fn()) {
    let body = " ".repeat(100_000);
    let whole = format!("POST /configs/create HTTP/1.1\r\nhost: x\r\ncontent-length: 100000\r\n\r\n{body}");
    let stalled = [(); 8].map(|()| send(world, "max", &whole[..90_000]));
    let mut delayed = wait_for_delay(world, "max", &whole);
    world.as_user("ann", "config create large - < <(head -c 100000 /dev/zero)");
    delayed.read(&mut [0]).expect_err("ann should be served while max waits");
    check();
    drop(stalled);
    wait_for_response(world, delayed);
}

pub fn unread_responses(world: &World, check: &dyn Fn()) {
    let unread = [(); 16].map(|()| send(world, "eve", &request("/tasks").repeat(200)));
    let delayed = wait_for_delay(world, "eve", &request("/services"));
    world.as_user("bob", "service ls");
    check();
    drop(unread);
    wait_for_response(world, delayed);
}

pub fn queries(world: &World, check: &dyn Fn()) {
    for path in ["/mesh/v1/usage", "/mesh/v1/map"] {
        // Connect first, so that the requests complete at the same time.
        let start = |user| send(world, user, request(path).trim_end());
        let (mut held, mut other) = ([(); 60].map(|()| start("max")), start("bob"));
        for stream in held.iter_mut().chain([&mut other]) {
            stream.write_all(b"\r\n\r\n").unwrap();
        }
        wait_for_response(world, other);
        let waiting = held.iter_mut().filter_map(|stream| {
            stream.sock.set_nonblocking(true).unwrap();
            stream.read(&mut [0]).err()
        });
        assert!(waiting.count() > 8, "bob should be served while max exceeds the limit of {path}");
        check();
        drop(held);
        wait_for_response(world, send(world, "max", &request(path)));
    }
}

pub fn followed_logs(world: &World, check: &dyn Fn()) {
    world
        .lab
        .must("service create -q --name chatty --replicas 16 --constraint node.hostname==n3 mesh/whoami:1");
    let is_refused = || world.try_as_user("eve", "service logs chatty").stderr.contains("too many logs");
    let follow = || {
        std::thread::sleep(Duration::from_millis(100));
        get(world, "/services/chatty/logs?follow=1&stdout=1&tail=0").unwrap()
    };
    let held: Vec<_> = iter::repeat_with(follow).take(170).collect();
    world.lab.wait("eve's logs to be refused", || is_refused().then_some(()));
    world.as_user("bob", "service logs chatty");
    check();
    drop(held);
    world.lab.wait("eve to get logs again", || (!is_refused()).then_some(()));
    world.lab.must("service rm chatty");
}
