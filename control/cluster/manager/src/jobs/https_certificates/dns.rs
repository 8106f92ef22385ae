//! Publishes the TXT record of a DNS-01 challenge, with a signed dynamic update (RFC 2136, RFC 8945) or with a hook.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::ProtoError;
use hickory_proto::op::{Message, Query, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RData, Record, RecordType, TSigner};
use hickory_proto::serialize::txt::ParseError;
use mesh_model::content::{Data, Secret};
use mesh_model::label;
use mesh_model::route::Host;
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for a record to reach all name servers. It also limits each run of the hook.
const PROPAGATION_MAX: Duration = Duration::from_mins(10);

/// An error changing a TXT record. Viewers can read the messages, so they quote neither the secret nor the hook.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error("a wildcard needs a DNS-01 challenge, but the leader has neither DNS credentials nor a hook")]
    Unconfigured,
    #[error("the leader has no DNS hook, and the DNS secret needs {0}")]
    Credentials(&'static str),
    #[error("cannot reach the DNS server: {0}")]
    Server(#[from] io::Error),
    #[error("invalid DNS message: {0}")]
    Message(#[from] ProtoError),
    #[error("invalid challenge: {0}")]
    Challenge(#[from] ParseError),
    #[error("the DNS server has no zone for {0}")]
    Zone(String),
    #[error("the DNS server rejected the update: {0}")]
    Rejected(ResponseCode),
    #[error("cannot run the DNS hook: {0}")]
    Hook(io::Error),
    #[error("the DNS hook failed with {0}")]
    HookFailed(ExitStatus),
}

pub enum Provider {
    /// A program from this manager's configuration, and its standard input.
    Hook(PathBuf, Data),
    Update {
        server: String,
        signer: TSigner,
        wait: Duration,
    },
}

impl Provider {
    /// Selects the hook if there is one. Otherwise fails unless `secret` holds valid settings for dynamic updates.
    pub fn new(hook: Option<&Path>, secret: Option<&Secret>) -> Result<Self, DnsError> {
        let data = secret.map(|it| it.spec.data.clone());
        if let Some(hook) = hook {
            return Ok(Self::Hook(hook.to_owned(), data.unwrap_or_default()));
        }
        let data = data.ok_or(DnsError::Unconfigured)?;
        let text = String::from_utf8_lossy(data.expose());
        let lines = text
            .lines()
            .filter(|it| !it.trim().is_empty())
            .map(|it| it.split_once('=').unwrap_or_default());
        let mut values: BTreeMap<_, _> = lines.map(|(key, value)| (key.trim(), value.trim())).collect();
        let has_port = |text: &&str| {
            text.rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        let server = values
            .remove("server")
            .filter(has_port)
            .ok_or(DnsError::Credentials("server=HOST:PORT"))?;
        let signer = values
            .remove("key")
            .and_then(signer)
            .ok_or(DnsError::Credentials("key=hmac-sha256:NAME:BASE64"))?;
        let wait = label::duration(values.remove("wait").unwrap_or("1m"))
            .ok()
            .filter(|it| *it <= PROPAGATION_MAX);
        let wait = wait.ok_or(DnsError::Credentials("a wait from 0s to 10m"))?;
        if !values.is_empty() {
            return Err(DnsError::Credentials(
                "to have only the lines server=, key= and wait=",
            ));
        }
        Ok(Self::Update {
            server: server.to_owned(),
            signer,
            wait,
        })
    }

    /// Adds the record, and waits for its propagation.
    pub async fn add(&self, host: &Host, value: &str) -> Result<(), DnsError> {
        self.change(host, value, true).await?;
        if let Self::Update { wait, .. } = self {
            sleep(*wait).await;
        }
        Ok(())
    }

    /// Removes the record, and keeps other values at the same name.
    pub async fn remove(&self, host: &Host, value: &str) -> Result<(), DnsError> {
        self.change(host, value, false).await
    }

    async fn change(&self, host: &Host, value: &str, adds: bool) -> Result<(), DnsError> {
        let name = format!("_acme-challenge.{}.", host.as_str().trim_start_matches("*."));
        match self {
            Self::Hook(program, input) => {
                let arguments = [if adds { "present" } else { "cleanup" }, &name, value];
                let status = run_hook(program, arguments, input)
                    .await
                    .map_err(DnsError::Hook)?;
                if status.success() {
                    Ok(())
                } else {
                    Err(DnsError::HookFailed(status))
                }
            }
            Self::Update { server, signer, .. } => {
                update(server, signer, Name::from_ascii(name)?, value, adds).await
            }
        }
    }
}

/// Parses a TSIG key in the format of `nsupdate -y`.
fn signer(text: &str) -> Option<TSigner> {
    let (algorithm, rest) = text.split_once(':')?;
    let (name, key) = rest.split_once(':')?;
    let algorithm = TsigAlgorithm::from_name(Name::from_ascii(algorithm).ok()?);
    TSigner::new(
        STANDARD.decode(key).ok()?,
        algorithm,
        Name::from_ascii(name).ok()?,
        300,
    )
    .ok()
}

/// Runs the hook. Its output is discarded, because it can contain the credentials.
async fn run_hook(program: &Path, arguments: [&str; 3], input: &Data) -> io::Result<ExitStatus> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn()?;
    let run = async {
        if let Some(mut stdin) = child.stdin.take() {
            let _hook_need_not_read = stdin.write_all(input.expose()).await;
        }
        child.wait().await
    };
    timeout(PROPAGATION_MAX, run).await?
}

async fn update(server: &str, signer: &TSigner, name: Name, value: &str, adds: bool) -> Result<(), DnsError> {
    let mut query = Message::query();
    query.add_query(Query::query(name.clone(), RecordType::SOA));
    let (response, _) = exchange(server, &query).await?;
    let soa = response
        .all_sections()
        .find(|it| it.record_type() == RecordType::SOA && it.name.zone_of(&name));
    let zone = soa.ok_or_else(|| DnsError::Zone(name.to_string()))?.name.clone();
    let text = TXT::try_from(value.to_owned())?;
    let records = Record::from_rdata(name, 10, RData::TXT(text)).into();
    let mut update = if adds {
        update_message::append(records, zone, false, false)
    } else {
        update_message::delete_by_rdata(records, zone, false)
    };
    let verifier = update.finalize(signer, now().since(Timestamp::ZERO).as_secs())?;
    let (response, bytes) = exchange(server, &update).await?;
    if response.response_code != ResponseCode::NoError {
        return Err(DnsError::Rejected(response.response_code));
    }
    verifier.map(|mut it| it.verify(&bytes)).transpose()?;
    Ok(())
}

/// Sends `message` over TCP, and returns the response and its encoding.
async fn exchange(server: &str, message: &Message) -> Result<(Message, Vec<u8>), DnsError> {
    let request = message.to_vec()?;
    let transfer = async {
        let length = u16::try_from(request.len())
            .map_err(io::Error::other)?
            .to_be_bytes();
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&length[..], &request].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await.map(|_| response)
    };
    let bytes = timeout(SERVER_TIMEOUT, transfer)
        .await
        .map_err(io::Error::from)??;
    Ok((Message::from_vec(&bytes).map_err(ProtoError::from)?, bytes))
}
