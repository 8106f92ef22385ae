//! The registry settings in Docker's `daemon.json`, with the meaning that moby's `daemon/pkg/registry/config.go` gives
//! them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{env, io};

use ipnet::IpNet;
use reqwest::{NoProxy, Proxy, Url};
use serde::Deserialize;

use super::error::RegistryError;
use crate::config::nullable;

/// Directory of the Docker daemon's configuration.
pub const DOCKER_DIR: &str = "/etc/docker";

/// The destinations for which Docker never uses a proxy.
const NEVER_PROXIED: &str = "localhost,127.0.0.0/8,::1";

/// The keys of `daemon.json` that concern registries.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct File {
    #[serde(deserialize_with = "nullable")]
    insecure_registries: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    registry_mirrors: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    proxies: Proxies,
}

/// The HTTP proxies. An empty value means that the environment decides. A URL can contain a password.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Proxies {
    #[serde(rename = "http-proxy")]
    http: String,
    #[serde(rename = "https-proxy")]
    https: String,
    #[serde(rename = "no-proxy")]
    exceptions: String,
}

impl std::fmt::Debug for Proxies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxies").finish_non_exhaustive()
    }
}

/// The validated settings.
#[derive(Debug)]
pub struct Settings {
    dir: PathBuf,
    /// The mirrors of Docker Hub, in the order in which they are tried.
    pub mirrors: Vec<Url>,
    /// Registries, each with its port if it has one, that may use any certificate or plain HTTP.
    insecure_hosts: Vec<String>,
    insecure_networks: Vec<IpNet>,
    proxies: Proxies,
}

impl Settings {
    /// Reads `daemon.json` in `dir`, which does not have to exist. Fails if the file is unreadable or invalid.
    pub fn read(dir: &Path) -> Result<Self, RegistryError> {
        let path = dir.join("daemon.json");
        let text = match mesh_text::read_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| RegistryError::settings(&path, error))?,
        };
        Self::parse(dir, &text).map_err(|reason| RegistryError::settings(&path, reason))
    }

    fn parse(dir: &Path, text: &str) -> Result<Self, String> {
        // dockerd accepts an empty file.
        let file: File = match text.trim_end() {
            "" => File::default(),
            text => serde_json::from_str(text).map_err(|error| describe(&error))?,
        };
        let mut settings = Self {
            dir: dir.to_owned(),
            mirrors: file
                .registry_mirrors
                .iter()
                .map(|it| mirror(it))
                .collect::<Result<_, _>>()?,
            insecure_hosts: Vec::new(),
            insecure_networks: Vec::new(),
            proxies: file.proxies,
        };
        for entry in &file.insecure_registries {
            let entry = without_scheme(entry)?.trim_end_matches('/');
            match entry.parse() {
                Ok(network) => settings.insecure_networks.push(network),
                Err(_) if is_host(entry) => settings.insecure_hosts.push(entry.to_owned()),
                Err(_) => return Err(invalid_insecure_entry(entry)),
            }
        }
        Ok(settings)
    }

    /// Returns the directory with the certificates for `host`, which includes the port if there is one.
    pub fn certificate_dir(&self, host: &str) -> PathBuf {
        self.dir.join("certs.d").join(host)
    }

    /// Returns whether `insecure-registries` lists `host` by name.
    pub fn lists_insecure(&self, host: &str) -> bool {
        self.insecure_hosts
            .iter()
            .any(|listed| listed.eq_ignore_ascii_case(host))
    }

    /// Returns whether a registry at `address` is insecure. A loopback address always is.
    pub fn is_insecure(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_loopback()
            || self
                .insecure_networks
                .iter()
                .any(|network| network.contains(&address))
    }

    /// Returns the proxies for a registry at `port`. Fails if the URL of a proxy is invalid.
    pub fn proxies(&self, port: u16) -> Result<Vec<Proxy>, RegistryError> {
        let Proxies {
            http,
            https,
            exceptions,
        } = &self.proxies;
        let exceptions = exceptions_for(port, &or_variable(exceptions, "NO_PROXY").unwrap_or_default());
        let http = or_variable(http, "HTTP_PROXY").map(|text| Proxy::http(proxy_url(&text)?).ok());
        let https = or_variable(https, "HTTPS_PROXY").map(|text| Proxy::https(proxy_url(&text)?).ok());
        let reason =
            "invalid URL of a proxy in `proxies`, HTTP_PROXY or HTTPS_PROXY; expected http://HOST:PORT";
        let invalid = || RegistryError::settings(&self.dir.join("daemon.json"), reason);
        let proxies = http.into_iter().chain(https);
        proxies
            .map(|proxy| {
                Ok(proxy
                    .ok_or_else(invalid)?
                    .no_proxy(NoProxy::from_string(&exceptions)))
            })
            .collect()
    }
}

/// Parses the address of a proxy. Returns `None` for an unknown scheme, with which reqwest would bypass the proxy.
fn proxy_url(text: &str) -> Option<Url> {
    let url = if text.contains("://") {
        Url::parse(text)
    } else {
        Url::parse(&format!("http://{text}"))
    };
    url.ok().filter(|url| matches!(url.scheme(), "http" | "https"))
}

/// Returns the first value that is not empty among `setting` and the environment variable `name` in either case.
fn or_variable(setting: &str, name: &str) -> Option<String> {
    let values = [
        Some(setting.to_owned()),
        env::var(name).ok(),
        env::var(name.to_lowercase()).ok(),
    ];
    values.into_iter().flatten().find(|value| !value.is_empty())
}

/// Converts Go's syntax of `NO_PROXY` to curl's, which has neither wildcards in names nor ports.
fn exceptions_for(port: u16, list: &str) -> String {
    let own_port = format!(":{port}");
    let mut exceptions = vec![NEVER_PROXIED];
    for entry in list.split(',').map(str::trim) {
        let entry = entry.strip_prefix("*.").unwrap_or(entry);
        exceptions.push(entry.strip_suffix(&own_port).unwrap_or(entry));
    }
    exceptions.join(",")
}

fn without_scheme(entry: &str) -> Result<&str, String> {
    match entry.split_once("://") {
        None => Ok(entry),
        Some((scheme, host)) if ["http", "https"].contains(&scheme.to_lowercase().as_str()) => Ok(host),
        Some(_) => Err(invalid_insecure_entry(entry)),
    }
}

fn is_host(entry: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
    !entry.is_empty() && entry.bytes().all(is_plain)
}

fn invalid_insecure_entry(entry: &str) -> String {
    format!("invalid entry {entry:?} in insecure-registries; expected HOST:PORT or a network")
}

/// Describes an error in the file without quoting a value, which could be the URL of a proxy with its password.
fn describe(error: &serde_json::Error) -> String {
    if !error.is_data() {
        return error.to_string();
    }
    format!(
        "a value has the wrong type at line {} column {}",
        error.line(),
        error.column()
    )
}

fn mirror(text: &str) -> Result<Url, String> {
    if text.contains('@') {
        return Err("an entry of registry-mirrors contains a login, which Docker does not allow".to_owned());
    }
    let is_plain =
        |url: &Url| matches!(url.scheme(), "http" | "https") && url.query().or(url.fragment()).is_none();
    let url = Url::parse(text).ok().filter(is_plain);
    url.ok_or_else(|| format!("invalid entry {text:?} in registry-mirrors; expected https://HOST"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Settings, String> {
        Settings::parse(Path::new("/"), text)
    }

    #[test]
    fn every_form_of_insecure_registry_is_understood() {
        let text =
            r#"{"insecure-registries": ["a.example", "HTTP://b.example:5000", "10.1.2.3/16", "fd00::/8"]}"#;
        let settings = parse(text).unwrap();
        let hosts = ["a.example", "b.example:5000", "a.example:5000", "b.example"];
        assert_eq!(
            hosts.map(|host| settings.lists_insecure(host)),
            [true, true, false, false]
        );
        for (address, expected) in [
            ("10.1.9.9", true),
            ("fd00::1", true),
            ("127.0.0.9", true),
            ("::1", true),
            ("10.2.0.1", false),
        ] {
            assert_eq!(
                settings.is_insecure(address.parse().unwrap()),
                expected,
                "{address}"
            );
        }
    }

    #[test]
    fn files_that_dockerd_accepts_are_accepted() {
        for text in [
            "",
            " \r\n",
            "{}\r\n",
            r#"{"registry-mirrors": null, "live-restore": true}"#,
        ] {
            assert!(parse(text).is_ok(), "{text:?}");
        }
    }

    #[test]
    fn invalid_entry_is_named_without_its_password() {
        for (text, expected) in [
            (
                r#"{"registry-mirrors": ["mirror.example:5000"]}"#,
                "\"mirror.example:5000\" in registry-mirrors",
            ),
            (
                r#"{"registry-mirrors": ["https://ann:secret@m.example"]}"#,
                "contains a login",
            ),
            (
                r#"{"insecure-registries": ["ftp://a"]}"#,
                "\"ftp://a\" in insecure-registries",
            ),
            (
                r#"{"insecure-registries": ["10.0.0.0/33"]}"#,
                "\"10.0.0.0/33\" in insecure-registries",
            ),
            (
                r#"{"proxies": "http://ann:secret@proxy.example"}"#,
                "wrong type at line 1",
            ),
            ("\n{,}", "line 2"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn mistyped_proxy_is_not_bypassed() {
        let settings = parse(r#"{"proxies": {"https-proxy": "htp://ann:secret@proxy.example"}}"#).unwrap();
        let error = settings.proxies(443).unwrap_err().to_string();
        assert!(
            error.contains("invalid URL of a proxy") && !error.contains("secret"),
            "{error}"
        );
    }

    #[test]
    fn proxy_exceptions_follow_go() {
        let converted = exceptions_for(5000, "*.corp.example, reg.example:5000,other.example:443");
        assert_eq!(
            converted,
            format!("{NEVER_PROXIED},corp.example,reg.example,other.example:443")
        );
    }
}
