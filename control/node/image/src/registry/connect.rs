//! The connection to a registry, with Docker's settings for it: `certs.d/HOST/*.crt` are trusted beside the machine's own
//! certificates, and those that `daemon.json` lists under `insecure-registries` may have any, or none.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use reqwest::{Certificate, Client};
use serde::Deserialize;
use tokio::time::timeout;

use super::error::{RegistryError, cause};

/// Where Docker has its settings.
pub const DOCKER_DIR: &str = "/etc/docker";

/// How long a registry may take to accept a connection.
const CONNECT: Duration = Duration::from_secs(10);
/// The longest silence in an answer.
const SILENCE: Duration = Duration::from_secs(30);

/// `daemon.json`, as far as it concerns registries.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct EngineSettings {
    insecure_registries: Vec<String>,
}

/// Gives a client for the registry at `host`, and the scheme that it speaks.
pub async fn connect(host: &str, docker_dir: &Path) -> Result<(Client, &'static str), RegistryError> {
    // It is the only one here; whoever was first has installed it.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let insecure = is_insecure(host, docker_dir)?;
    let client = Client::builder()
        .user_agent(concat!("meshd/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT)
        .read_timeout(SILENCE)
        // A login never leaves in clear, wherever a registry sends this client.
        .https_only(!insecure)
        .tls_danger_accept_invalid_certs(insecure)
        .tls_certs_merge(certificates(&docker_dir.join("certs.d").join(host))?)
        .build()
        .map_err(|error| RegistryError::Unreachable { registry: host.to_owned(), reason: cause(&error) })?;
    let try_tls = async || timeout(SILENCE, client.head(format!("https://{host}/v2/")).send()).await;
    let speaks_tls = !insecure || try_tls().await.is_ok_and(|answer| answer.is_ok());
    Ok((client, if speaks_tls { "https" } else { "http" }))
}

fn is_insecure(host: &str, docker_dir: &Path) -> Result<bool, RegistryError> {
    let path = docker_dir.join("daemon.json");
    let settings = match fs::read(&path) {
        Ok(text) => serde_json::from_slice::<EngineSettings>(&text).map_err(|error| wrong(&path, &error))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => EngineSettings::default(),
        Err(error) => return Err(wrong(&path, &error)),
    };
    let address: Option<IpAddr> = host.rsplit_once(':').map_or(host, |(name, _)| name).parse().ok();
    let is_meant = |registry: &String| {
        let net: Option<IpNet> = registry.parse().ok();
        registry == host || net.zip(address).is_some_and(|(net, address)| net.contains(&address))
    };
    Ok(settings.insecure_registries.iter().any(is_meant))
}

/// Those that the registry's directory has; most have none.
fn certificates(dir: &Path) -> Result<Vec<Certificate>, RegistryError> {
    let mut found = Vec::new();
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        Err(error) => return Err(wrong(dir, &error)),
    };
    for entry in entries {
        let path = entry.map_err(|error| wrong(dir, &error))?.path();
        if path.extension().is_some_and(|extension| extension == "crt") {
            let text = fs::read(&path).map_err(|error| wrong(&path, &error))?;
            found.extend(Certificate::from_pem_bundle(&text).map_err(|error| wrong(&path, &error))?);
        }
    }
    Ok(found)
}

fn wrong(path: &Path, error: &dyn std::error::Error) -> RegistryError {
    RegistryError::Settings { path: path.display().to_string(), reason: cause(error) }
}
