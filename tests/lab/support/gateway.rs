//! HTTPS clients of the gateway, and services for them to call.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Instant;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::support::harness::{CmdOutput, Lab, TIMEOUT, meshctl_stdin, node_name};
use crate::support::nodes::on;
use crate::support::shop::Shop;
use crate::support::threads::StopOnDrop;
use crate::support::traffic::{assert_no_failures, paced};

pub const HOST: &str = "shop.example.com";
pub const URL: &str = "https://shop.example.com/";

/// Runs curl on the lab's client, and connects to `node` whatever the host of `url` is. curl verifies the certificate
/// only if `options` contain `--cacert`.
pub fn curl(lab: &Lab, node: u8, url: &str, options: &[&str]) -> CmdOutput {
    let mut command = Command::new("curl");
    command
        .args(["-sS", "--noproxy", "*", "--max-time", "20", url])
        .args(options);
    command.args(["--connect-to", &format!("::{}:", node_name(node).address())]);
    command.args((!options.contains(&"--cacert")).then_some("--insecure"));
    lab.client(|| command.output()).unwrap().into()
}

/// Waits until each of `nodes` responds to `url` with a status below 400.
#[track_caller]
pub fn wait_served(lab: &Lab, nodes: impl IntoIterator<Item = u8>, url: &str) {
    for node in nodes {
        lab.wait(&format!("n{node} to serve {url}"), || {
            (curl(lab, node, url, &["-f"]).code == 0).then_some(())
        });
    }
}

/// A certificate authority for `mesh.route.certificate`.
pub struct Authority(pub CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new() -> Self {
        let mut root = CertificateParams::default();
        root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        root.distinguished_name.push(DnType::CommonName, "test authority");
        Self(CertifiedIssuer::self_signed(root, KeyPair::generate().unwrap()).unwrap())
    }

    /// Stores a new certificate for `host` and its key in the secret `name`.
    pub fn create_secret(&self, lab: &Lab, name: &str, host: &str) -> CertificateDer<'static> {
        let (key, mut leaf) = (
            KeyPair::generate().unwrap(),
            CertificateParams::new([host.to_owned()]).unwrap(),
        );
        leaf.not_after = rcgen::date_time_ymd(2100, 1, 1);
        let leaf = leaf.signed_by(&key, &self.0).unwrap();
        meshctl_stdin(
            &lab.socket(1),
            &["secret", "create", name, "-"],
            &(leaf.pem() + &key.serialize_pem()),
        )
        .ok();
        leaf.into()
    }

    /// Returns a client for `host` that connects to `to` and trusts only this authority.
    pub fn client(&self, to: impl Into<SocketAddr>, host: &'static str) -> Client {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        let config = Arc::new(
            ClientConfig::builder_with_provider(mesh_tls::provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth(),
        );
        Client {
            to: to.into(),
            host,
            config,
            stream: None,
            connections: 0,
        }
    }
}

/// An HTTPS client with one keep-alive connection. It never repeats a request. Use it inside [`Lab::client`].
pub struct Client {
    to: SocketAddr,
    host: &'static str,
    config: Arc<ClientConfig>,
    pub stream: Option<BufReader<StreamOwned<ClientConnection, TcpStream>>>,
    /// Number of connections that the client has opened.
    pub connections: usize,
}

impl Client {
    fn connect(&mut self) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        self.connections += 1;
        let socket = TcpStream::connect_timeout(&self.to, TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        let tls = ClientConnection::new(Arc::clone(&self.config), self.host.try_into().unwrap()).unwrap();
        Ok(StreamOwned::new(tls, socket))
    }

    /// Sends a request such as `GET /`, and returns the body of the response. Fails unless the status is 200.
    pub fn send(&mut self, request: &str, body: &str) -> io::Result<String> {
        match self.exchange(request, &format!("Content-Length: {}\r\n\r\n{body}", body.len()))? {
            (head, body) if head.starts_with("http/1.1 200") => Ok(body),
            response => Err(io::Error::other(format!("unexpected response {response:?}"))),
        }
    }

    /// Sends a request whose `Host` header is followed by `rest`. Returns the response's head in lower case, and its
    /// body if that has a `Content-Length`.
    pub fn exchange(&mut self, request: &str, rest: &str) -> io::Result<(String, String)> {
        let mut stream = self
            .stream
            .take()
            .map_or_else(|| self.connect().map(BufReader::new), Ok)?;
        stream
            .get_mut()
            .write_all(format!("{request} HTTP/1.1\r\nHost: {}\r\n{rest}", self.host).as_bytes())?;
        let mut head = String::new();
        while stream.read_line(&mut head)? > 2 {}
        head.make_ascii_lowercase();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body)?;
        self.stream = (!head.is_empty() && !head.contains("connection: close")).then_some(stream);
        Ok((head, String::from_utf8_lossy(&body).into_owned()))
    }
}

/// Creates the service `web` at [`URL`], whose stop signal ends it at once. Returns the issuer of its certificate.
pub fn create_web(lab: &Lab, options: &str) -> Authority {
    let authority = Authority::new();
    authority.create_secret(lab, "certificate", HOST);
    lab.must(&format!(
        "service create -q --name web --label mesh.https={HOST}:80 --label mesh.route.certificate=certificate \
         --stop-signal SIGKILL --update-order start-first --update-monitor 100ms {options} mesh/whoami:1"
    ));
    lab.wait_converged();
    authority
}

/// Runs `work` while one keep-alive client for each of `nodes` sends `request` ten times a second. Asserts that no
/// request fails, and returns the numbers of requests and reconnections.
pub fn under_load(
    lab: &Lab,
    authority: &Authority,
    nodes: &[u8],
    request: &str,
    work: impl FnOnce(),
) -> (usize, usize) {
    let (stop, connected) = (AtomicBool::new(false), Barrier::new(nodes.len() + 1));
    let run = |node| {
        let mut client = authority.client(on(node, 443), HOST);
        let load = paced(10, &stop, |turn| {
            let begun = Instant::now();
            let sent = client.send(request, if request.starts_with("POST") { "tea" } else { "" });
            (turn == 0).then(|| connected.wait());
            sent.map(|_| begun.elapsed())
                .map_err(|error| format!("n{node}: {error}"))
        });
        (load, client.connections - 1)
    };
    let (loads, reconnections): (Vec<_>, Vec<_>) = thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let clients: Vec<_> = nodes
            .iter()
            .map(|node| scope.spawn(|| lab.client(|| run(*node))))
            .collect();
        connected.wait();
        work();
        drop(guard);
        clients.into_iter().map(|client| client.join().unwrap()).unzip()
    });
    (assert_no_failures(&loads), reconnections.iter().sum())
}

/// Deploys the example stack with the gateway in place of nginx. The stop signal ends the front end at once, and n3
/// runs nothing else.
pub fn deploy(lab: Lab) -> (Shop, Authority) {
    lab.must("node update --availability pause n3");
    let (shop, authority) = (Shop::deployed(lab, ""), Authority::new());
    let lab = &shop.lab;
    authority.create_secret(lab, "first", HOST);
    lab.must("service rm shop_proxy");
    lab.must("node update --availability active n3");
    lab.must(&format!(
        "service update -q --label-add mesh.https={HOST}:3000 --label-add mesh.route.certificate=first \
         --stop-signal SIGKILL --health-interval 500ms --update-parallelism 0 --update-monitor 100ms shop_web"
    ));
    wait_served(lab, 1..=3, URL);
    lab.wait_converged();
    (shop, authority)
}
