//! Converts a stack's secrets and configs, and the references that services make to them.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_api::engine::content::{Base64, ContentSpec, FileTarget};
use serde_json::json;

use super::Names;
use crate::error::at;
use crate::model::{Content, FileReference};
use crate::{ComposeError, LoadContext};

/// Default permission bits of a mounted secret or config.
const DEFAULT_MODE: u32 = 0o444;

/// Builds the create requests for secrets or configs that are not external. Fails if a data file cannot be read.
pub fn contents(
    section: &str,
    contents: &BTreeMap<String, Content>,
    names: &Names<'_>,
    context: &LoadContext,
) -> Result<Vec<ContentSpec>, ComposeError> {
    let own = contents.iter().filter(|(_, content)| !content.external);
    own.map(|(name, content)| {
        let has_driver = !content.driver.is_empty();
        let data = data(content, context).map_err(at(&format!("{section}.{name}")))?;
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

fn data(source: &Content, context: &LoadContext) -> Result<Vec<u8>, ComposeError> {
    if !source.file.is_empty() {
        return Ok(context.bytes(source.file.as_ref())?);
    }
    let text = match source.environment.as_str() {
        "" => &source.inline,
        name => context
            .variables
            .get(name)
            .ok_or_else(|| ComposeError::invalid(format!("variable {name} is not set")))?,
    };
    context.budget.spend(text.len())?;
    Ok(text.clone().into_bytes())
}

/// Resolves a service's references to secrets or configs. Returns pairs of (object name in the cluster, target file in
/// the container), sorted by name. Fails if a referenced object is not defined in `contents`.
pub fn references(
    kind: &str,
    references: &[FileReference],
    contents: &BTreeMap<String, Content>,
    names: &Names<'_>,
) -> Result<Vec<(String, FileTarget)>, ComposeError> {
    let mut found = Vec::new();
    for FileReference {
        source,
        target,
        uid,
        gid,
        mode,
    } in references
    {
        let content = contents
            .get(source)
            .ok_or_else(|| ComposeError::invalid(format!("undefined {kind} {source:?}")))?;
        let or = |text: &str, default: &str| {
            if text.is_empty() {
                default.to_owned()
            } else {
                text.to_owned()
            }
        };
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
