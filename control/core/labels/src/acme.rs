//! The parsers of the cluster's `mesh.acme.*` labels. An empty value selects the default.

use crate::value::{Value, ValueError};

/// The default ACME directory.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The ACME directory that the value `staging` selects.
pub const LETS_ENCRYPT_STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";

type Parsed = Result<Option<String>, ValueError>;

pub(crate) fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn consists_of(text: &str, symbols: &str) -> bool {
    (1..=255).contains(&text.len())
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || symbols.contains(it))
}

pub(crate) fn email(value: Value) -> Parsed {
    let is_valid = |(user, domain): (&str, &str)| consists_of(user, ".+-_='") && consists_of(domain, ".-");
    value.parse_as("email address", "one address, such as ops@example.com", |text| {
        (text.is_empty() || text.split_once('@').is_some_and(is_valid)).then(|| non_empty(text))
    })
}

pub(crate) fn directory(value: Value) -> Parsed {
    value.parse_as(
        "ACME directory",
        "an https:// URL, or staging",
        |text| match text {
            "" => Some(non_empty(LETS_ENCRYPT)),
            "staging" => Some(non_empty(LETS_ENCRYPT_STAGING)),
            _ => consists_of(text.strip_prefix("https://")?, "-._~:/[]%?=&+").then(|| non_empty(text)),
        },
    )
}

pub(crate) fn root(value: Value) -> Parsed {
    let text = value.text;
    if text.is_empty() || (text.contains("-----BEGIN CERTIFICATE-----") && !text.contains("PRIVATE KEY")) {
        return Ok(non_empty(text));
    }
    // The error must not quote a private key.
    Err(ValueError::Malformed {
        text: "…".to_owned(),
        kind: "root",
        usage: "PEM certificates without a private key",
    })
}
