//! Basic authentication (RFC 7617).

use std::collections::HashMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use mesh_route::Users;
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::Semaphore;

use crate::serve::clients::Owner;

/// The permit to run bcrypt. Guessing passwords can therefore occupy only one core.
static HASHING: Semaphore = Semaphore::const_new(1);

/// The users of a route.
pub struct Passwords {
    users: Users,
    key: hmac::Key,
    /// A MAC of each user's last correct password, because bcrypt is too slow for every request.
    verified: Mutex<HashMap<String, hmac::Tag>>,
}

impl Passwords {
    pub fn new(users: Users) -> Self {
        Self {
            users,
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            verified: Mutex::default(),
        }
    }

    /// Returns whether the request has a user's password. Clients take turns, and each waits for its earlier guesses.
    pub async fn verify(&self, headers: &HeaderMap, client: &Owner) -> bool {
        let Some((user, password)) = credentials(headers) else {
            return false;
        };
        // Take the turn first. Otherwise the cache would confirm any number of parallel guesses.
        let turn = Arc::clone(&client.password_check).lock_owned().await;
        let cached = self.verified.lock().get(&user).copied();
        if cached.is_some_and(|tag| hmac::verify(&self.key, &password, tag.as_ref()).is_ok()) {
            return true;
        }
        let tag = hmac::sign(&self.key, &password);
        let known = self.users.hash(&user);
        // An unknown user takes as long as a wrong password.
        let hash = known.or(self.users.any_hash()).unwrap_or_default().to_owned();
        // The check keeps the turn even if the client cancels the request.
        let check = tokio::spawn(async move {
            let _permit = HASHING.acquire().await;
            (
                tokio::task::spawn_blocking(move || bcrypt::verify(password, &hash)).await,
                turn,
            )
        });
        let Ok((Ok(Ok(true)), _turn)) = check.await else {
            return false;
        };
        if known.is_none() {
            return false;
        }
        self.verified.lock().insert(user, tag);
        true
    }
}

fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (scheme, encoded) = values
        .next()
        .filter(|_| values.next().is_none())?
        .to_str()
        .ok()?
        .split_once(' ')?;
    let decoded = BASE64_STANDARD
        .decode(encoded.trim())
        .ok()
        .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some((
        str::from_utf8(parts.next()?).ok()?.to_owned(),
        parts.next()?.to_vec(),
    ))
}
