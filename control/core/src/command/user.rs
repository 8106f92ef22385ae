//! Commands that add and remove the users of the API.

use mesh_model::name::Name;
use mesh_model::object::{Cluster, ObjectKind};
use mesh_model::text::excerpt;
use mesh_model::time::Timestamp;
use mesh_model::user::{USERS_MAX, User, Users};

use super::find;
use crate::command::refusal::Refusal;
use crate::store::{LookupError, Store, Transaction, Write};

/// Builds the transaction that adds an API user. `users` must be the cluster's current user CA and user list, or a
/// newly created CA if the cluster has none yet.
///
/// Fails if the name is taken or the cluster has [`USERS_MAX`] users.
pub fn add_user(store: &Store, mut users: Users, name: Name, user: User) -> Result<Transaction, Refusal> {
    if users.by_name.contains_key(&name) {
        return Err(Refusal::ContentExists {
            kind: ObjectKind::User,
            name: name.to_string(),
        });
    }
    if users.by_name.len() >= USERS_MAX {
        let reason = format!("the cluster already has {USERS_MAX} users; remove one first");
        return Err(Refusal::invalid("user", reason));
    }
    let now = user.created_at;
    users.by_name.insert(name, user);
    replace_users(store, Some(users), now)
}

/// Builds the transaction that removes a user, which revokes the user's certificate. Removing the last user also
/// deletes the user CA.
///
/// Fails if no user has exactly this name.
pub fn remove_user(store: &Store, name: &str, now: Timestamp) -> Result<Transaction, Refusal> {
    let mut users = find::cluster(store)?.users.clone().unwrap_or_default();
    let removed = name
        .parse::<Name>()
        .ok()
        .and_then(|name| users.by_name.remove(&name));
    removed.ok_or_else(|| LookupError::NotFound {
        kind: ObjectKind::User,
        text: excerpt(name),
    })?;
    replace_users(store, (!users.by_name.is_empty()).then_some(users), now)
}

fn replace_users(store: &Store, users: Option<Users>, now: Timestamp) -> Result<Transaction, Refusal> {
    let cluster = Cluster {
        users,
        ..Cluster::clone(find::cluster(store)?)
    };
    Ok(Transaction {
        at: now,
        writes: vec![Write::update(cluster.into())],
    })
}
