//! Decides whether a receiver has accepted a request, and extracts its reason if it has not.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use reqwest::{StatusCode, Url};
use serde_json::Value;

/// Maximum time for which a receiver can suspend the requests.
const PAUSE_MAX: Duration = Duration::from_hours(1);
/// Maximum length of a receiver's reason in characters.
const REASON_MAX: usize = 300;
/// The fields with the reason in a JSON response, the most specific first. They are those of Google, Telegram, Gotify,
/// Discord, Uptime Kuma and ntfy.
const REASON_FIELDS: [&str; 6] = [
    "/error/message",
    "/description",
    "/errorDescription",
    "/message",
    "/msg",
    "/error",
];
/// The starts of the bodies with which Healthchecks.io and the connectors of Teams report a failure with status 200.
const UNKNOWN_CHECK: &str = "OK (not found)";
const FAILURES: [&str; 3] = [
    "OK (rate limited)",
    "Webhook message delivery failed",
    "Microsoft Teams endpoint returned HTTP error",
];
/// The words in the receivers' URLs that are not secret, and that their errors need.
const PUBLIC_WORDS: [&str; 13] = [
    "api",
    "chat",
    "hooks",
    "message",
    "messages",
    "sendmessage",
    "services",
    "spaces",
    "triggers",
    "webhook",
    "webhookb2",
    "webhooks",
    "workflows",
];
/// Minimum length of a part of a secret that is hidden even inside another word.
const FRAGMENT_MIN: usize = 6;

/// The parts of a response that show its outcome.
#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    /// The delay in the header `Retry-After`.
    pub retry_after: Option<Duration>,
    /// The start of the body.
    pub body: String,
}

/// A request that has not been accepted. No field contains more of the URL than its host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failure {
    pub summary: String,
    /// The receiver's own words, or an empty string.
    pub reason: String,
    /// The time for which the receiver wants no further request.
    pub pause: Option<Duration>,
    /// Whether the receiver may accept another body.
    pub blames_body: bool,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        if !self.reason.is_empty() {
            write!(f, ": {}", self.reason)?;
        }
        self.pause.map_or(Ok(()), |pause| {
            write!(f, " (retry after {} s)", pause.as_secs_f64().ceil())
        })
    }
}

impl Response {
    /// Fails unless the receiver at `url` has accepted the request.
    pub fn judge(&self, url: &Url) -> Result<(), Failure> {
        let host = url.host_str().unwrap_or_default();
        let body = self.body.trim();
        let json: Value = serde_json::from_str(body).unwrap_or_default();
        let summary = if !self.status.is_success() {
            format!("{host} responded with status {}", self.status)
        } else if body == UNKNOWN_CHECK {
            format!("{host} has no check with this URL")
        } else if json["ok"] == false || FAILURES.iter().any(|it| body.starts_with(it)) {
            format!("{host} reported a failure with status {}", self.status)
        } else {
            return Ok(());
        };
        // Discord and Telegram state the delay in the body, in seconds.
        let seconds = json["retry_after"]
            .as_f64()
            .or(json["parameters"]["retry_after"].as_f64());
        let in_body =
            seconds.and_then(|it| Duration::try_from_secs_f64(it.min(PAUSE_MAX.as_secs_f64())).ok());
        let field = REASON_FIELDS.iter().find_map(|path| json.pointer(path)?.as_str());
        Err(Failure {
            summary,
            reason: quote(field.unwrap_or_else(|| title_or_all(body)), url),
            pause: self.retry_after.max(in_body).map(|it| it.min(PAUSE_MAX)),
            blames_body: matches!(
                self.status,
                StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY
            ),
        })
    }
}

/// Returns the title of an HTML page, or all of another `body`.
fn title_or_all(body: &str) -> &str {
    let title = body
        .split_once("<title>")
        .and_then(|(_, rest)| rest.split_once("</title>"));
    title.map_or(body, |(title, _)| title)
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric()
}

/// Returns the words of `url` that may be secret, in lower case. Comparing words finds a secret however the receiver has
/// escaped its punctuation.
fn secret_words(url: &Url) -> Vec<String> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = url.query().unwrap_or_default().split('&');
    let values = pairs.map(|pair| {
        pair.split_once('=')
            .filter(|it| !it.1.is_empty())
            .map_or(pair, |it| it.1)
    });
    let password = url.password().unwrap_or_default();
    let parts = [url.username(), password, url.path()].into_iter().chain(values);
    let mut texts: Vec<_> = parts.flat_map(|part| [part.to_owned(), decode(part)]).collect();
    texts.push(STANDARD.encode(format!("{}:{}", decode(url.username()), decode(password))));
    let words = texts
        .iter()
        .flat_map(|text| text.split(is_separator))
        .map(str::to_lowercase);
    words
        .filter(|word| !word.is_empty() && !PUBLIC_WORDS.contains(&word.as_str()))
        .collect()
}

/// Returns a receiver's `text` as one short line without control characters, and without the secrets in `url`.
fn quote(text: &str, url: &Url) -> String {
    let secrets = secret_words(url);
    let is_secret = |word: &str| {
        secrets.iter().any(|secret| {
            secret == word
                || (secret.len() >= FRAGMENT_MIN && word.contains(secret.as_str()))
                || (word.len() >= FRAGMENT_MIN && secret.contains(word))
        })
    };
    let mut line = String::new();
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        line.push_str(if is_secret(&word.to_lowercase()) {
            "***"
        } else {
            word
        });
        // This also drops the characters that reorder text.
        match piece[word.len()..].chars().next() {
            Some(mark) if mark.is_ascii_graphic() => line.push(mark),
            Some(_) if !line.ends_with(' ') => line.push(' '),
            _ => {}
        }
        if let Some((end, _)) = line.char_indices().nth(REASON_MAX) {
            return format!("{}…", line[..end].trim());
        }
    }
    line.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "https://me:pass%2Fw0rd@example.com/message/hippocrepiform?token=Ab.c1";

    fn judge(status: u16, retry_after: Option<u64>, body: &str) -> Result<(), Failure> {
        let status = StatusCode::from_u16(status).unwrap();
        let retry_after = retry_after.map(Duration::from_secs);
        Response {
            status,
            retry_after,
            body: body.to_owned(),
        }
        .judge(&Url::parse(URL).unwrap())
    }

    fn reason(body: &str) -> String {
        judge(400, None, body).unwrap_err().reason
    }

    #[test]
    fn failure_with_status_200_is_noticed() {
        for body in [
            "",
            "OK",
            "1",
            r#"{"ok":true}"#,
            r#"{"content":"Webhook message delivery failed"}"#,
        ] {
            assert_eq!(judge(200, None, body), Ok(()), "{body}");
        }
        let unknown = judge(200, None, "OK (not found)").unwrap_err();
        assert_eq!(
            unknown.to_string(),
            "example.com has no check with this URL: OK (not found)"
        );
        for body in [
            "OK (rate limited)",
            "Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 429",
            r#"{"ok":false,"msg":"Monitor not found or not active."}"#,
        ] {
            assert!(judge(200, None, body).is_err(), "{body}");
        }
    }

    #[test]
    fn reason_comes_from_the_receivers_field() {
        for (body, expected) in [
            ("invalid_payload\n", "invalid_payload"),
            (
                r#"{"error":{"code":400,"message":"Unknown name \"content\""}}"#,
                "Unknown name \"content\"",
            ),
            (
                r#"{"ok":false,"description":"Bad Request: chat not found"}"#,
                "Bad Request: chat not found",
            ),
            (
                r#"{"error":"Bad Request","errorDescription":"'message' is required"}"#,
                "'message' is required",
            ),
            (
                "<html><head><title>502 Bad Gateway</title></head>",
                "502 Bad Gateway",
            ),
        ] {
            assert_eq!(reason(body), expected);
        }
    }

    #[test]
    fn reason_is_one_short_line_without_secrets() {
        assert_eq!(reason("a\r\n\x1b[2Jb\u{202e}c"), "a [2Jb c");
        assert_eq!(reason(&"é".repeat(9000)).chars().count(), REASON_MAX + 1);
        assert_eq!(
            reason("POST /message/hippocrepiform?token=Ab.c1"),
            "POST /message/***?token=***.***"
        );
        assert_eq!(
            reason("%2FHIPPOCREPIFORM hippocre... pass/w0rd"),
            "%*** ***... ***/***"
        );
        assert_eq!(
            reason(&format!("Basic {}", STANDARD.encode("me:pass/w0rd"))),
            "Basic ***"
        );
    }

    #[test]
    fn pause_comes_from_header_or_body_and_is_bounded() {
        let pause = |header, body| judge(429, header, body).unwrap_err().pause;
        assert_eq!(pause(None, ""), None);
        assert_eq!(pause(Some(600), ""), Some(Duration::from_mins(10)));
        assert_eq!(
            pause(Some(1), r#"{"retry_after":1.5}"#),
            Some(Duration::from_millis(1500))
        );
        assert_eq!(
            pause(None, r#"{"parameters":{"retry_after":7}}"#),
            Some(Duration::from_secs(7))
        );
        assert_eq!(pause(Some(u64::MAX), ""), Some(PAUSE_MAX));
        assert_eq!(pause(None, r#"{"retry_after":1e300}"#), Some(PAUSE_MAX));
        assert_eq!(pause(None, r#"{"retry_after":-1}"#), None);
    }
}
