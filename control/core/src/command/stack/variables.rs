//! Stores the variables of a stack as one secret. The secret lacks the stack's label, so it outlives the stack's removal,
//! and no deployer can mount it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::content::{Content, ContentSpec, Data};
use mesh_model::id::{Entropy, Id, SecretKind};
use mesh_model::label::STACK_VARIABLES;
use mesh_model::object::Meta;
use mesh_model::text::excerpt;
use mesh_model::time::Timestamp;

use super::require_whole_stacks;
use crate::command::refusal::Refusal;
use crate::store::{ContentKind, Expect, Key, Store, Transaction, Write};

/// The values of a stack's variables, by name. They are as confidential as secrets.
pub type Variables = BTreeMap<String, String>;

fn secret<'s>(store: &'s Store, stack: &str) -> Option<&'s Arc<Content<SecretKind>>> {
    let mut secrets = store.secrets().iter();
    secrets.find(|it| it.spec.labels.get(STACK_VARIABLES).is_some_and(|of| of == stack))
}

/// Returns the variables of `stack`. Fails if their secret cannot be decoded.
pub fn read(store: &Store, stack: &str) -> Result<Variables, Refusal> {
    let Some(secret) = secret(store, stack) else {
        return Ok(Variables::new());
    };
    mesh_encoding::decode(secret.spec.data.expose()).map_err(|_| {
        Refusal::invalid(
            "variables",
            format!("secret {} is damaged; remove it", secret.spec.name),
        )
    })
}

/// Builds the transaction that adds or replaces the variables `set`, and removes the variables `unset`. The stack does
/// not have to exist.
///
/// Fails if a name or value is invalid, a variable in `unset` is not set, or the result is larger than a secret.
pub fn change(
    store: &Store,
    stack: &str,
    set: &Variables,
    unset: &[String],
    now: Timestamp,
    entropy: &mut dyn Entropy,
) -> Result<Transaction, Refusal> {
    require_whole_stacks(store)?;
    let mut variables = read(store, stack)?;
    if let Some(name) = unset.iter().find(|name| !variables.contains_key(*name)) {
        return Err(invalid(name, format!("stack {stack} has no such variable")));
    }
    variables.retain(|name, _| !unset.contains(name));
    for (name, value) in set {
        check(name, value)?;
        variables.insert(name.clone(), value.clone());
    }
    let mut transaction = forget(store, stack, now);
    if variables.is_empty() {
        return Ok(transaction);
    }
    let data = mesh_encoding::encode(&variables);
    if data.len() > SecretKind::DATA_MAX {
        let reason = format!(
            "a stack's variables can have {} bytes in total",
            SecretKind::DATA_MAX
        );
        return Err(Refusal::invalid("variables", reason));
    }
    let name = format!("{stack:.50}.stack-env");
    let is_taken = store
        .secrets()
        .by_name(&name)
        .is_some_and(|it| secret(store, stack).is_none_or(|own| own.id != it.id));
    if is_taken {
        return Err(Refusal::ContentExists {
            kind: SecretKind::KIND,
            name,
        });
    }
    let spec = ContentSpec {
        name: name
            .parse()
            .map_err(|error| Refusal::invalid("stack", format!("{name}: {error}")))?,
        labels: [(STACK_VARIABLES.to_owned(), stack.to_owned())].into(),
        data: Data::new(data),
    };
    let secret = Content::<SecretKind> {
        id: Id::new(entropy),
        meta: Meta::default(),
        spec,
    };
    transaction.writes.push(Write::create(secret.into()));
    Ok(transaction)
}

/// Builds the transaction that removes all variables of `stack`.
pub(super) fn forget(store: &Store, stack: &str, now: Timestamp) -> Transaction {
    let delete = secret(store, stack).map(|it| Write::Delete {
        key: Key::Secret(it.id),
        expect: Expect::Version(it.meta.version),
    });
    Transaction {
        at: now,
        writes: delete.into_iter().collect(),
    }
}

fn check(name: &str, value: &str) -> Result<(), Refusal> {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "_.-[]".contains(letter);
    if name.is_empty() || !name.chars().all(is_allowed) {
        Err(invalid(
            name,
            "a name can have only letters, digits and the characters _.-[]",
        ))
    } else if mesh_model::label::selects_compose_project(name) {
        Err(invalid(
            name,
            "it selects the files or the stack, so only the shell or a local file can set it",
        ))
    } else if value.contains('\0') {
        Err(invalid(name, "its value contains a NUL character"))
    } else {
        Ok(())
    }
}

fn invalid(name: &str, reason: impl Into<String>) -> Refusal {
    Refusal::invalid(format!("variable {:?}", excerpt(name)), reason)
}
