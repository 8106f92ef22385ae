//! The address of a daemon, and the three transports to it: a Unix socket, SSH, and TCP with mutual TLS.

use std::fmt;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use mesh_api::user::TLS_PORT;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::Command;
use tokio_rustls::TlsConnector;

use crate::error::CliError;

/// The socket that meshd listens on by default.
pub const DEFAULT_HOST: &str = "unix:///run/meshd.sock";

/// The file names of the root certificate, the client certificate and the private key. Docker uses the same names.
pub const TLS_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];

/// Timeout for establishing a TCP connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A byte stream to the daemon.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A validated daemon address.
#[derive(Debug, Clone)]
pub struct Endpoint {
    host: String,
    transport: Transport,
}

#[derive(Debug, Clone)]
enum Transport {
    Unix(PathBuf),
    Ssh(SshCommand),
    Tls {
        name: ServerName<'static>,
        port: u16,
        config: Arc<ClientConfig>,
    },
}

impl Endpoint {
    /// Parses `host` in the format of `--host`. `tls_files` holds the paths of the [`TLS_FILES`].
    ///
    /// Fails if `host` is invalid or the files cannot be loaded. A `tcp://` host requires the files, and the other
    /// hosts do not accept them.
    pub fn new(host: &str, tls_files: Option<&[PathBuf; 3]>) -> Result<Self, CliError> {
        let invalid = |reason: &str| CliError::Usage(format!("invalid host {host:?}: {reason}"));
        let path = host.strip_prefix("unix://").unwrap_or(host);
        let uri = parse_uri(host);
        let transport = match (
            uri.as_ref().and_then(|uri| Some((uri.scheme_str()?, uri))),
            tls_files,
        ) {
            (Some(("tcp", uri)), Some(files)) => {
                let name = ServerName::try_from(host_name(uri).to_owned());
                let name = name
                    .ok()
                    .filter(|_| matches!(uri.path(), "" | "/") && !host.contains('@'));
                Transport::Tls {
                    name: name.ok_or_else(|| invalid("expected tcp://HOST[:PORT]"))?,
                    port: uri.port_u16().unwrap_or(TLS_PORT),
                    config: Arc::new(tls_config(files)?),
                }
            }
            (Some(("tcp", _)), None) => {
                return Err(invalid(
                    "TCP requires the certificates from `meshctl user add`; use --cert-path or a context",
                ));
            }
            (_, Some(_)) => return Err(invalid("certificates can only be used with tcp://HOST[:PORT]")),
            (Some(("ssh", _)), None) => Transport::Ssh(
                SshTarget::parse(host)
                    .and_then(|target| target.dial())
                    .ok_or_else(|| invalid("expected ssh://[USER@]HOST[:PORT][/SOCKET]"))?,
            ),
            _ if path.starts_with('/') => {
                return Ok(Self {
                    host: format!("unix://{path}"),
                    transport: Transport::Unix(path.into()),
                });
            }
            _ => {
                return Err(invalid(
                    "expected unix:///PATH, ssh://[USER@]HOST or tcp://HOST[:PORT]",
                ));
            }
        };
        Ok(Self {
            host: host.to_owned(),
            transport,
        })
    }

    /// Returns an endpoint whose connections are the standard input and output of `command`. Messages call it `host`.
    pub fn through(host: String, command: SshCommand) -> Self {
        Self {
            host,
            transport: Transport::Ssh(command),
        }
    }

    /// Returns the address in the format of `--host`.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether connections cross a network, which makes them slow to open.
    pub fn is_remote(&self) -> bool {
        !matches!(self.transport, Transport::Unix(_))
    }

    /// Opens a connection. If SSH or the daemon rejects the client, the failure appears only when the stream is read.
    pub async fn connect(&self) -> Result<Box<dyn Stream>, CliError> {
        self.open().await.map_err(|reason| CliError::Unreachable {
            host: self.host.clone(),
            reason,
        })
    }

    async fn open(&self) -> io::Result<Box<dyn Stream>> {
        match &self.transport {
            Transport::Unix(path) => Ok(Box::new(UnixStream::connect(path).await?)),
            Transport::Ssh(command) => Ok(Box::new(start_ssh(command)?)),
            Transport::Tls { name, port, config } => {
                let handshake = async {
                    let stream = TcpStream::connect((name.to_str().as_ref(), *port)).await?;
                    stream.set_nodelay(true)?;
                    TlsConnector::from(Arc::clone(config))
                        .connect(name.clone(), stream)
                        .await
                };
                Ok(Box::new(tokio::time::timeout(CONNECT_TIMEOUT, handshake).await??))
            }
        }
    }
}

/// Returns the paths of the [`TLS_FILES`] in `dir`.
pub fn tls_files_in(dir: &Path) -> [PathBuf; 3] {
    TLS_FILES.map(|name| dir.join(name))
}

fn parse_uri(host: &str) -> Option<Uri> {
    host.parse::<Uri>()
        .ok()
        .filter(|uri| uri.query().is_none() && has_valid_port(uri))
}

/// Returns the host of `uri`, without the brackets around an IPv6 address.
fn host_name(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Returns whether the port in `uri` is absent or a valid port number. This check is needed because [`Uri`] treats an
/// invalid port as absent.
fn has_valid_port(uri: &Uri) -> bool {
    let (authority, host) = (
        uri.authority().map_or("", |it| it.as_str()),
        uri.host().unwrap_or_default(),
    );
    uri.port_u16().is_some() || authority.rsplit('@').next() == Some(host)
}

/// The parts of an `ssh://[USER@]HOST[:PORT][/SOCKET]` address.
#[derive(Debug, Clone)]
pub struct SshTarget {
    /// The host name or IP address.
    pub name: String,
    user: Option<String>,
    port: Option<u16>,
    /// The daemon's socket, in the format of `--host`.
    pub socket: Option<String>,
}

impl SshTarget {
    /// Returns `None` if `host` is not an `ssh://` address, contains a password, or has unsafe characters in the user
    /// or host name. SSH options such as `ProxyCommand` can pass these names to a shell.
    pub fn parse(host: &str) -> Option<Self> {
        let uri = parse_uri(host).filter(|uri| uri.scheme_str() == Some("ssh"))?;
        let is_plain = |text: &str, other: char| {
            let is_allowed = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it) || it == other;
            !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed)
        };
        let user = uri.authority()?.as_str().rsplit_once('@').map(|(user, _)| user);
        if !is_plain(host_name(&uri), ':') || user.is_some_and(|user| !is_plain(user, '@')) {
            return None;
        }
        Some(Self {
            name: host_name(&uri).to_owned(),
            user: user.map(str::to_owned),
            port: uri.port_u16(),
            socket: (!matches!(uri.path(), "" | "/")).then(|| format!("unix://{}", uri.path())),
        })
    }

    /// Returns the `ssh` arguments for running `command` in the user's login shell.
    pub fn arguments(&self, command: String) -> Vec<String> {
        let mut arguments = vec![
            "-T".to_owned(),
            format!("-oConnectTimeout={}", CONNECT_TIMEOUT.as_secs()),
        ];
        arguments.extend(self.user.as_ref().map(|user| format!("-l{user}")));
        arguments.extend(self.port.map(|port| format!("-p{port}")));
        arguments.extend(["--".to_owned(), self.name.clone(), command]);
        arguments
    }

    /// Returns the command that runs `meshctl system dial-stdio` on the host.
    fn dial(&self) -> Option<SshCommand> {
        let socket = match &self.socket {
            Some(socket) => format!("--host {} ", shlex::try_quote(socket).ok()?),
            None => String::new(),
        };
        Some(SshCommand {
            arguments: self.arguments(format!("meshctl {socket}system dial-stdio")),
            first_line: None,
        })
    }
}

/// An invocation of `ssh`.
#[derive(Clone)]
pub struct SshCommand {
    pub arguments: Vec<String>,
    /// A secret line that precedes all other input, such as sudo's password.
    pub first_line: Option<String>,
}

impl fmt::Debug for SshCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SshCommand")
            .field("arguments", &self.arguments)
            .finish_non_exhaustive()
    }
}

/// Starts `ssh`, and returns a socket that is connected to its standard input and output. The program prints its own
/// errors and prompts, and exits when the socket is closed.
fn start_ssh(
    SshCommand {
        arguments,
        first_line,
    }: &SshCommand,
) -> io::Result<UnixStream> {
    let (mut ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.write_all(first_line.as_deref().unwrap_or_default().as_bytes())?;
    let theirs = OwnedFd::from(theirs);
    let started = Command::new("ssh")
        .args(arguments)
        .stdin(theirs.try_clone()?)
        .stdout(theirs)
        .spawn();
    started.map_err(|error| io::Error::other(format!("cannot run ssh: {error}")))?;
    ours.set_nonblocking(true)?;
    UnixStream::from_std(ours)
}

fn tls_config([root, certificate, key]: &[PathBuf; 3]) -> Result<ClientConfig, CliError> {
    fn unreadable<E: ToString>(path: &Path) -> impl Fn(E) -> CliError {
        move |error| CliError::File {
            path: path.display().to_string(),
            source: io::Error::other(error.to_string()),
        }
    }
    let read = |path: &Path| mesh_text::read_file(path).map_err(unreadable(path));
    let certificates = |path: &Path| {
        CertificateDer::pem_slice_iter(read(path)?.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(unreadable(path))
    };
    let mut roots = RootCertStore::empty();
    for trusted in certificates(root)? {
        roots.add(trusted).map_err(unreadable(root))?;
    }
    let key = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes()).map_err(unreadable(key))?;
    let chain = certificates(certificate)?;
    ClientConfig::builder_with_provider(mesh_tls::provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder
                .with_root_certificates(roots)
                .with_client_auth_cert(chain, key)
        })
        .map_err(|error| {
            CliError::Failed(format!(
                "cannot use the certificate {}: {error}",
                certificate.display()
            ))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ssh(host: &str) -> String {
        match Endpoint::new(host, None).unwrap().transport {
            Transport::Ssh(command) => command.arguments[2..].join(" "),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn unix_host_accepts_url_or_absolute_path() {
        for host in ["unix:///run/x.sock", "/run/x.sock"] {
            assert_eq!(Endpoint::new(host, None).unwrap().host(), "unix:///run/x.sock");
        }
    }

    #[test]
    fn ssh_host_becomes_dial_stdio_command() {
        assert_eq!(ssh("ssh://n1"), "-- n1 meshctl system dial-stdio");
        assert_eq!(
            ssh("ssh://ann@[::1]:2222"),
            "-lann -p2222 -- ::1 meshctl system dial-stdio"
        );
        assert_eq!(
            ssh("ssh://n1/run/a;b"),
            "-- n1 meshctl --host 'unix:///run/a;b' system dial-stdio"
        );
    }

    #[test]
    fn invalid_hosts_are_usage_errors() {
        let hosts = "tcp://n1:2376 http://n1 unix://x.sock x.sock ssh:// ssh://-oProxyCommand=x ssh://a:password@n1 \
                     ssh://n1:port ssh://n1:70000 ssh://n1?a=b ssh://$(id)@n1 ssh://@n1";
        for host in hosts.split(' ').chain([""]) {
            assert_eq!(Endpoint::new(host, None).unwrap_err().exit_status(), 64, "{host}");
        }
        let files = tls_files_in(Path::new("/nonexistent"));
        for host in ["ssh://n1", "unix:///run/x.sock", "tcp://n1/path", "tcp://ann@n1"] {
            assert_eq!(
                Endpoint::new(host, Some(&files)).unwrap_err().exit_status(),
                64,
                "{host}"
            );
        }
    }
}
