//! Secrets and configs of a stack, and the files that they become in tasks.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_api::engine::content::{Base64, ContentSpec, FileTarget};
use serde_json::json;

use super::Names;
use crate::model::{Content, FileReference};
use crate::{ComposeError, Surroundings};

/// Permission bits of a file when nothing is said.
const DEFAULT_MODE: u32 = 0o444;

/// Makes the requests for the secrets or configs that the stack brings, with the contents of their files.
pub fn contents(
    contents: &BTreeMap<String, Content>,
    names: &Names<'_>,
    surroundings: &Surroundings,
) -> Result<Vec<ContentSpec>, ComposeError> {
    let own = contents.iter().filter(|(_, content)| !content.external);
    own.map(|(name, content)| {
        let has_driver = !content.driver.is_empty();
        let data = if has_driver { Vec::new() } else { surroundings.bytes(content.file.as_ref())? };
        let driver = || json!({"Name": content.driver, "Options": content.driver_opts});
        let templating = || json!({"Name": content.template_driver});
        Ok(ContentSpec {
            name: names.scoped(name, &content.name),
            labels: names.labels(&content.labels),
            data: Some(Base64(STANDARD.encode(data))),
            driver: has_driver.then(driver),
            templating: (!content.template_driver.is_empty()).then(templating),
        })
    })
    .collect()
}

/// Returns the names of secrets or configs that a service uses and the files that they become, in the order of the names.
pub fn references(
    kind: &str,
    references: &[FileReference],
    contents: &BTreeMap<String, Content>,
    names: &Names<'_>,
) -> Result<Vec<(String, FileTarget)>, String> {
    let mut found = Vec::new();
    for FileReference { source, target, uid, gid, mode } in references {
        let content = contents.get(source).ok_or_else(|| format!("undefined {kind} {source:?}"))?;
        let or =
            |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
        let file = FileTarget {
            name: or(target, source),
            uid: or(uid, "0"),
            gid: or(gid, "0"),
            mode: mode.unwrap_or(DEFAULT_MODE),
        };
        found.push((names.scoped(source, &content.name), file));
    }
    found.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(found)
}
