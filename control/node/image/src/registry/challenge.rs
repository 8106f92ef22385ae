//! Parses a registry's `WWW-Authenticate` header (<https://distribution.github.io/distribution/spec/auth/token/>).

/// The authentication scheme that a registry requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Challenge {
    /// The registry requires a user name and password in every request.
    Basic,
    /// The registry requires a bearer token, which the client obtains from a token server.
    Bearer {
        /// URL of the token server.
        realm: String,
        /// Name that the token server uses to identify the registry.
        service: String,
        /// Access that the token must grant. Empty if only authentication is required.
        scope: String,
    },
}

impl Challenge {
    /// Parses a header value. Returns `None` for an unsupported scheme or a bearer challenge without a realm.
    pub fn read(text: &str) -> Option<Self> {
        let (kind, rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        if kind.eq_ignore_ascii_case("basic") {
            return Some(Self::Basic);
        }
        let (mut realm, mut service, mut scope) = (None, String::new(), String::new());
        for (name, value) in parameters(rest) {
            match name {
                "realm" => realm = Some(value),
                "service" => service = value,
                "scope" => scope = value,
                _ => {}
            }
        }
        kind.eq_ignore_ascii_case("bearer").then_some(Self::Bearer {
            realm: realm?,
            service,
            scope,
        })
    }
}

/// Parses parameters of the form `name="value",other=value`. A quoted value may contain commas.
fn parameters(mut text: &str) -> Vec<(&str, String)> {
    let mut found = Vec::new();
    while let Some((name, rest)) = text.split_once('=') {
        let (value, after) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => rest.split_once(',').unwrap_or((rest, "")),
        };
        found.push((name.trim_matches([' ', ',']), value.to_owned()));
        text = after;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn basic_and_bearer_authentication_challenges_are_parsed() {
        let bearer = |realm: &str, service: &str, scope: &str| {
            let [realm, service, scope] = [realm, service, scope].map(str::to_owned);
            Some(Challenge::Bearer {
                realm,
                service,
                scope,
            })
        };
        let hub = r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#;
        for (text, challenge) in [
            (
                hub,
                bearer(
                    "https://auth.docker.io/token",
                    "registry.docker.io",
                    "repository:a/b:pull,push",
                ),
            ),
            (
                "bearer realm=https://x/t, service=y",
                bearer("https://x/t", "y", ""),
            ),
            (r#"Basic realm="Registry Realm""#, Some(Challenge::Basic)),
            ("Basic", Some(Challenge::Basic)),
            ("Bearer", None),
            (r#"Digest realm="x""#, None),
            (r#"Bearer realm="never closed"#, bearer("never closed", "", "")),
            ("", None),
        ] {
            assert_eq!(Challenge::read(text), challenge, "{text}");
        }
    }
}
