//! The `journald` and `syslog` log drivers of the native (non-Docker) container runtime. They are modelled on Docker's
//! drivers, but support fewer options.

use std::fs::File;
use std::io::{self, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};

use super::resolver::resolve;
use super::{LogRecord, OutputStream};
use crate::error::RuntimeError;
use crate::task::TaskLaunch;

/// Timeout for connecting or sending to the log server. After a failure, log lines are also dropped for this long
/// before the next attempt.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Syslog facilities, indexed by their code (RFC 5424, section 6.2.1).
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "",
    "", "", "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];

/// A client that forwards a task's log lines to journald or to a syslog server.
#[derive(Debug)]
pub struct Forwarder {
    format: Format,
    scheme: String,
    address: String,
    socket: Option<File>,
    failed_at: Option<Instant>,
}

#[derive(Debug)]
enum Format {
    /// The [native journal protocol](https://systemd.io/JOURNAL_NATIVE_PROTOCOL/). `fields` holds the fields that are
    /// sent with every entry.
    Journal { fields: String },
    /// The BSD syslog format (RFC 3164), without a host name.
    Syslog { facility: usize, tag: String },
}

impl Forwarder {
    /// Returns a forwarder if the task uses the `journald` or `syslog` log driver, and `None` otherwise. Fails if a
    /// driver option is invalid.
    pub fn new(launch: &TaskLaunch, container_id: &str) -> Result<Option<Self>, RuntimeError> {
        let invalid = |reason| RuntimeError::Invalid {
            field: "log driver",
            reason,
        };
        let Some(driver) = &launch.options.log_driver else {
            return Ok(None);
        };
        let known: &[&str] = match driver.name.as_str() {
            "journald" => &["tag"],
            "syslog" => &["tag", "syslog-address", "syslog-facility"],
            _ => return Ok(None),
        };
        if let Some(name) = driver.options.keys().find(|name| !known.contains(&name.as_str())) {
            return Err(invalid(format!(
                "option {name:?} is not supported; use {}",
                known.join(", ")
            )));
        }
        let option = |name: &str, default| driver.options.get(name).map_or(default, String::as_str);
        let (id, name, image) = (
            container_id.get(..12).unwrap_or(container_id),
            &launch.name,
            &launch.image,
        );
        let values = [
            ("{{.ID}}", id),
            ("{{.FullID}}", container_id),
            ("{{.Name}}", name),
            ("{{.ImageName}}", image),
        ];
        let tag = values
            .iter()
            .fold(option("tag", id).to_owned(), |tag, (field, value)| {
                tag.replace(field, value)
            });
        if tag.contains("{{") || tag.contains('\n') {
            return Err(invalid(format!(
                "tag {tag:?} must be a single line and may contain only these placeholders: {}",
                values.map(|(field, _)| field).join(", ")
            )));
        }
        let (format, url) = if driver.name == "journald" {
            let fields = format!(
                "CONTAINER_ID={id}\nCONTAINER_ID_FULL={container_id}\nCONTAINER_NAME={name}\nCONTAINER_TAG={tag}\n\
                 SYSLOG_IDENTIFIER={tag}\nIMAGE_NAME={image}\n"
            );
            (
                Format::Journal { fields },
                "unixgram:///run/systemd/journal/socket",
            )
        } else {
            let name = option("syslog-facility", "daemon");
            let facility = FACILITIES
                .iter()
                .position(|known| *known == name && !name.is_empty());
            let facility = facility.ok_or_else(|| invalid(format!("unknown syslog facility {name:?}")))?;
            (
                Format::Syslog { facility, tag },
                option("syslog-address", "unixgram:///dev/log"),
            )
        };
        let Some((scheme @ ("unix" | "unixgram" | "udp" | "tcp"), address)) = url.split_once("://") else {
            return Err(invalid(format!(
                "syslog-address {url:?} must start with unix://, unixgram://, udp:// or tcp://"
            )));
        };
        Ok(Some(Self {
            format,
            scheme: scheme.to_owned(),
            address: address.to_owned(),
            socket: None,
            failed_at: None,
        }))
    }

    /// Returns the connection to the log server, and connects first if necessary.
    pub fn connect(&mut self) -> io::Result<&mut File> {
        if let Some(socket) = self.socket.take() {
            return Ok(self.socket.insert(socket));
        }
        let address = self.address.as_str();
        let socket: OwnedFd = match self.scheme.as_str() {
            "unix" => UnixStream::connect(address)?.into(),
            "unixgram" => UnixDatagram::unbound()
                .and_then(|socket| socket.connect(address).map(|()| socket))?
                .into(),
            "tcp" => TcpStream::connect_timeout(&resolve(address)?, TIMEOUT)?.into(),
            _ => {
                let server = resolve(address)?;
                let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
                socket.connect(server).map(|()| socket)?.into()
            }
        };
        set_socket_timeout(&socket, Timeout::Send, Some(TIMEOUT))?;
        Ok(self.socket.insert(socket.into()))
    }

    /// Sends one record. A failure drops the record, so that a broken log server does not stop the task.
    pub(super) fn send(&mut self, record: &LogRecord) {
        if self.failed_at.is_some_and(|time| time.elapsed() < TIMEOUT) {
            return;
        }
        let severity = if record.stream == OutputStream::Stderr {
            3
        } else {
            6
        };
        let head = match &self.format {
            Format::Journal { fields } => {
                let partial = if record.text.ends_with(b"\n") {
                    ""
                } else {
                    "CONTAINER_PARTIAL_MESSAGE=true\n"
                };
                format!("{fields}{partial}PRIORITY={severity}\nMESSAGE=")
            }
            Format::Syslog { facility, tag } => {
                let time = jiff::ZonedDateTime::now().strftime("%b %e %H:%M:%S");
                format!(
                    "<{}>{time} {tag}[{}]: ",
                    facility * 8 + severity,
                    std::process::id()
                )
            }
        };
        // Journal fields are separated by newlines. A record has a newline only at its end, so a task cannot inject
        // extra fields.
        let message = [
            head.as_bytes(),
            record.text.strip_suffix(b"\n").unwrap_or(&record.text),
            b"\n",
        ]
        .concat();
        if self
            .connect()
            .and_then(|socket| socket.write_all(&message))
            .is_err()
        {
            (self.socket, self.failed_at) = (None, Some(Instant::now()));
        }
    }
}
