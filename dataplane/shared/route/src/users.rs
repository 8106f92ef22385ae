//! The users of a route with basic authentication.

use std::collections::BTreeMap;
use std::str::FromStr;

/// The highest bcrypt cost. One check then takes about a second.
const COST_MAX: u8 = 14;

/// The contents of a file from `htpasswd -B`, which has one `USER:HASH` on each line.
pub struct Users(BTreeMap<String, String>);

/// An invalid list of users. The message quotes nothing, because the list is a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    #[error(
        "line {line} is not USER:HASH with a bcrypt cost of at most {COST_MAX}; create it with `htpasswd -nB USER`"
    )]
    Malformed { line: usize },
    #[error("line {line} repeats a user; remove one of the lines")]
    Duplicate { line: usize },
    #[error("no user is listed; create a line with `htpasswd -nB USER`")]
    Empty,
}

impl Users {
    /// Returns the bcrypt hash of the user's password.
    pub fn hash(&self, user: &str) -> Option<&str> {
        self.0.get(user).map(String::as_str)
    }

    pub fn any_hash(&self) -> Option<&str> {
        self.0.values().next().map(String::as_str)
    }
}

impl FromStr for Users {
    type Err = UsersError;

    fn from_str(text: &str) -> Result<Self, UsersError> {
        let mut users = BTreeMap::new();
        let lines = (1..).zip(text.lines().map(str::trim));
        for (line, entry) in lines.filter(|(_, entry)| !entry.is_empty() && !entry.starts_with('#')) {
            let (user, hash) = entry
                .split_once(':')
                .filter(|(_, hash)| is_bcrypt(hash))
                .ok_or(UsersError::Malformed { line })?;
            if users.insert(user.to_owned(), hash.to_owned()).is_some() {
                return Err(UsersError::Duplicate { line });
            }
        }
        if users.is_empty() {
            Err(UsersError::Empty)
        } else {
            Ok(Self(users))
        }
    }
}

fn is_bcrypt(hash: &str) -> bool {
    let ["", "2a" | "2b" | "2y", cost, rest] = hash.split('$').collect::<Vec<_>>()[..] else {
        return false;
    };
    (cost.len(), rest.len()) == (2, 53)
        && cost.parse().is_ok_and(|cost| (4..=COST_MAX).contains(&cost))
        && rest
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte))
}
