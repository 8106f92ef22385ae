//! Command-line options.

use std::net::IpAddr;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

/// An HTTP and UDP echo server that reports which task responded.
///
/// GET /healthz returns 200 or 503. POST /healthz?status=503 sets the status that it returns from then on.
///
/// GET /stream?seconds=60&interval=100ms streams numbered lines. GET /bytes?n=10000000 returns that many bytes. POST
/// /upload reports the size of the request body. GET /status?code=404 returns that status.
///
/// Any other path returns the task's identity as key=value lines, or as JSON if the request has the header Accept:
/// application/json. A UDP datagram is answered with the same lines, followed by its own payload.
#[derive(Debug, Parser)]
#[command(
    name = "whoami",
    args_conflicts_with_subcommands = true,
    disable_version_flag = true
)]
pub struct Options {
    /// The client subcommand. Without one, the program runs the server.
    #[command(subcommand)]
    pub mode: Option<Mode>,
    #[command(flatten)]
    pub serve: Serve,
}

/// Server options. Each can also be set with an environment variable.
#[derive(Debug, Clone, Args)]
pub struct Serve {
    /// TCP port of the HTTP server
    #[arg(long, env = "WHOAMI_PORT", default_value_t = 80)]
    pub port: u16,
    /// Port of the UDP echo server [default: same as --port]
    #[arg(long, env = "WHOAMI_UDP_PORT")]
    pub udp_port: Option<u16>,
    /// Listen only on 0.0.0.0, and not on IPv6
    #[arg(long, env = "WHOAMI_IPV4_ONLY")]
    pub ipv4_only: bool,
    /// Version string to include in responses
    #[arg(long, env = "WHOAMI_VERSION", default_value = "0")]
    pub report_version: String,
    /// Time to wait before listening
    #[arg(long, env = "WHOAMI_START_DELAY", default_value = "0s", value_parser = duration)]
    pub start_delay: Duration,
    /// Exit with status 1 instead of listening
    #[arg(long, env = "WHOAMI_FAIL_START")]
    pub fail_start: bool,
    /// Exit this long after startup
    #[arg(long, env = "WHOAMI_EXIT_AFTER", value_parser = duration)]
    pub exit_after: Option<Duration>,
    /// Exit status to use with --exit-after
    #[arg(long, env = "WHOAMI_EXIT_CODE", default_value_t = 1)]
    pub exit_code: u8,
    /// Return 503 from /healthz
    #[arg(long, env = "WHOAMI_FAIL_HEALTH")]
    pub fail_health: bool,
    /// Start returning 503 from /healthz this long after startup
    #[arg(long, env = "WHOAMI_FAIL_HEALTH_AFTER", value_parser = duration)]
    pub fail_health_after: Option<Duration>,
    /// Keep accepting connections for this long after SIGTERM
    #[arg(long, env = "WHOAMI_SHUTDOWN_DELAY", default_value = "0s", value_parser = duration)]
    pub shutdown_delay: Duration,
    /// Time to wait before responding with the task's identity
    #[arg(long, env = "WHOAMI_DELAY", default_value = "0s", value_parser = duration)]
    pub delay: Duration,
    /// Percentage of requests for the task's identity that fail with status 500. For example, 10 fails every tenth
    /// request
    #[arg(long, env = "WHOAMI_FAIL_PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=100))]
    pub fail_percent: u64,
    /// Request these URLs before responding with the task's identity, and return 502 if one of them fails
    #[arg(long, env = "WHOAMI_UPSTREAM", value_name = "URL", value_delimiter = ',', value_parser = crate::client::parse)]
    pub upstream: Vec<hyper::Uri>,
}

/// Client subcommands.
#[derive(Debug, Subcommand)]
pub enum Mode {
    /// Send requests and print each response and a summary; exit with status 1 if any request fails
    Get(Get),
    /// Look up a name with the DNS servers in /etc/resolv.conf
    Resolve(Resolve),
    /// Send ICMP echo requests; exit with status 1 if any gets no reply
    Ping(Ping),
}

/// Options of `whoami get`.
#[derive(Debug, Args)]
pub struct Get {
    /// HTTP URL, or HOST:PORT with --udp
    pub url: String,
    /// Number of requests, each sent from a new socket
    #[arg(short = 'n', long, default_value_t = 1)]
    pub count: u32,
    /// Time between the starts of consecutive requests
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub interval: Duration,
    /// Timeout for each request
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub timeout: Duration,
    /// Send UDP datagrams instead of HTTP requests
    #[arg(long)]
    pub udp: bool,
    /// Send a POST request with a body of this many bytes
    #[arg(long, conflicts_with = "udp")]
    pub upload: Option<u64>,
    /// Print only failed requests and the summary
    #[arg(short, long)]
    pub quiet: bool,
}

/// Options of `whoami resolve`.
#[derive(Debug, Args)]
pub struct Resolve {
    /// Name to look up, or an IP address with --type PTR
    pub name: String,
    /// Record type
    #[arg(long = "type", value_enum, default_value_t = RecordType::A, ignore_case = true)]
    pub kind: RecordType,
    /// Query this DNS server on port 53 instead of those in /etc/resolv.conf
    #[arg(long)]
    pub server: Option<IpAddr>,
}

/// The record types that `whoami resolve` supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RecordType {
    /// IPv4 addresses
    A,
    /// IPv6 addresses
    Aaaa,
    /// Reverse lookup of an address
    Ptr,
}

/// Options of `whoami ping`.
#[derive(Debug, Args)]
pub struct Ping {
    /// IPv4 address or host name
    pub target: String,
    /// Payload size in bytes, excluding the 8-byte ICMP header
    #[arg(short, long, default_value_t = 56)]
    pub size: u16,
    /// Set the Don't Fragment bit
    #[arg(long)]
    pub df: bool,
    /// Number of echo requests
    #[arg(short = 'n', long, default_value_t = 1)]
    pub count: u16,
    /// Timeout for each reply
    #[arg(long, default_value = "2s", value_parser = duration)]
    pub timeout: Duration,
}

/// Parses a duration such as `100ms`, `5s`, `1.5m` or `2h`. A number without a unit is in seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let end = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let scale = match unit {
        "ms" => 0.001,
        "s" | "" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        _ => return Err(format!("unknown unit {unit:?}; use ms, s, m or h")),
    };
    let number: f64 = number
        .parse()
        .map_err(|_| format!("invalid duration {text:?}; expected a value such as 100ms or 5s"))?;
    Duration::try_from_secs_f64(number * scale).map_err(|error| error.to_string())
}

/// Returns the HTTP port on which `whoami` would listen if started with `args` and `env`. Returns `None` for a client
/// subcommand, invalid arguments or port 0.
///
/// `args` excludes the program name, and `env` holds `NAME=value` entries. The current process's environment is
/// ignored.
pub fn http_port(args: &[String], env: &[String]) -> Option<u16> {
    let command = Options::command().mut_args(|arg| arg.env(None::<&str>));
    let words = std::iter::once("whoami").chain(args.iter().map(String::as_str));
    let matches = command.try_get_matches_from(words).ok()?;
    let options = Options::from_arg_matches(&matches)
        .ok()
        .filter(|options| options.mode.is_none())?;
    let given = matches.value_source("port") == Some(ValueSource::CommandLine);
    let variable = env
        .iter()
        .rev()
        .find_map(|entry| entry.strip_prefix("WHOAMI_PORT="));
    let port = match variable.filter(|_| !given) {
        Some(text) => text.parse().ok()?,
        None => options.serve.port,
    };
    (port != 0).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_parser_accepts_units_and_rejects_invalid_input() {
        let millis = |text| duration(text).map(|duration| duration.as_millis());
        assert_eq!(millis("100ms"), Ok(100));
        assert_eq!(millis("5s"), Ok(5_000));
        assert_eq!(millis("1.5m"), Ok(90_000));
        assert_eq!(millis("7"), Ok(7_000));
        for text in ["", "s", "-1s", "5 s", "5d", "1e9s", "1..2s"] {
            assert!(duration(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        Options::command().debug_assert();
    }

    fn port(args: &str, env: &str) -> Option<u16> {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        http_port(&words(args), &words(env))
    }

    #[test]
    fn port_flag_overrides_environment_variable() {
        assert_eq!(port("", ""), Some(80));
        assert_eq!(port("--fail-health --start-delay 1s", "A=1"), Some(80));
        assert_eq!(port("--port 8080", "WHOAMI_PORT=9"), Some(8080));
        assert_eq!(port("--port=8080", ""), Some(8080));
        assert_eq!(port("", "WHOAMI_PORT=9 WHOAMI_PORT=10"), Some(10));
    }

    #[test]
    fn whoami_has_no_http_port_if_run_as_client_or_if_options_are_invalid() {
        for (args, env) in [
            ("get http://web/", ""),
            ("--no-such-flag", ""),
            ("--port 0", ""),
            ("", "WHOAMI_PORT=x"),
            ("", "WHOAMI_PORT=0"),
        ] {
            assert_eq!(port(args, env), None, "{args} {env}");
        }
    }
}
