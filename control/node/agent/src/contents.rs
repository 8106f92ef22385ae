//! The files that a task gets of secrets and configs, with those filled in that are templates.

use mesh_core::assignment::AssignmentSet;
use mesh_core::command::content_path;
use mesh_core::content::{ContentView, Data};
use mesh_core::spec::FileTarget;
use mesh_core::store::ObjectKind;
use mesh_core::template::{self, TaskValues, TemplateError, Value};
use mesh_runtime::task::TaskFile;

/// Most bytes that a template's values have together: as many as a config may have.
const FILLED_MAX: usize = 1000 << 10;

/// A secret or config cannot be given to a task.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// The managers did not tell what it holds.
    #[error(
        "{kind} {name} did not reach this node: it was removed, or the tasks of this node have more than 16 MiB of \
         secrets and configs"
    )]
    Untold {
        /// Secret or config.
        kind: ObjectKind,
        /// Its name.
        name: String,
    },
    /// It is a template that cannot be filled in.
    #[error("{kind} {name}: {source}")]
    Template {
        /// Secret or config.
        kind: ObjectKind,
        /// Its name.
        name: String,
        /// Why not.
        source: FillError,
    },
}

/// A template cannot be filled in.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FillError {
    /// It is no text.
    #[error("a template has to be text in UTF-8")]
    NoText,
    /// It is none.
    #[error(transparent)]
    Syntax(#[from] TemplateError),
    /// What it asks for is too much.
    #[error("a filled-in template has at most {} KiB", FILLED_MAX >> 10)]
    TooLarge,
    /// It asks for a secret or config that the task does not get, or that is no text.
    #[error("{kind} target {target} not found")]
    Missing {
        /// Secret or config.
        kind: ObjectKind,
        /// The target.
        target: String,
    },
}

/// What the files of a task hold, and where they are to be.
pub fn files(set: &AssignmentSet, values: &TaskValues<'_>) -> Result<Vec<TaskFile>, ContentError> {
    let spec = &values.task.spec.container;
    let secrets =
        spec.secrets.iter().map(|it| (ObjectKind::Secret, &it.name, &it.file, set.secrets.get(&it.secret)));
    let configs =
        spec.configs.iter().map(|it| (ObjectKind::Config, &it.name, &it.file, set.configs.get(&it.config)));
    let file = |(kind, name, file, told): (ObjectKind, &String, &FileTarget, Option<&ContentView>)| {
        let told = told.ok_or_else(|| ContentError::Untold { kind, name: name.clone() })?;
        let data = if told.is_template {
            let filled = fill(&told.data, set, values);
            filled.map_err(|source| ContentError::Template { kind, name: name.clone(), source })?
        } else {
            told.data.clone()
        };
        Ok(TaskFile { target: FileTarget { path: content_path(kind, file), ..file.clone() }, data })
    };
    secrets.chain(configs).map(file).collect()
}

/// As in Swarm, a template gets other secrets and configs by the targets that they have in the same task, and as they are;
/// a variable that the spec does not set is empty.
fn fill(data: &Data, set: &AssignmentSet, values: &TaskValues<'_>) -> Result<Data, FillError> {
    let spec = &values.task.spec.container;
    let text = str::from_utf8(data.expose()).map_err(|_| FillError::NoText)?;
    let piece = |kind, target: &String, told: Option<&ContentView>| {
        let text = told.and_then(|told| str::from_utf8(told.data.expose()).ok());
        text.map(str::to_owned).ok_or_else(|| FillError::Missing { kind, target: target.clone() })
    };
    let text_of = |value: &Value| match value {
        Value::Env(name) => {
            let value_of =
                |entry: &String| entry.strip_prefix(name.as_str())?.strip_prefix('=').map(str::to_owned);
            let set = spec.env.iter().rev().find_map(value_of);
            Ok(set.map(|text| values.fill(&text)).unwrap_or_default())
        }
        Value::Secret(target) => {
            let found = spec.secrets.iter().find(|it| it.file.path == *target);
            piece(ObjectKind::Secret, target, found.and_then(|it| set.secrets.get(&it.secret)))
        }
        Value::Config(target) => {
            let found = spec.configs.iter().find(|it| it.file.path == *target);
            piece(ObjectKind::Config, target, found.and_then(|it| set.configs.get(&it.config)))
        }
        own => Ok(values.get(own).unwrap_or_default()),
    };
    let mut left = FILLED_MAX;
    let filled = template::fill(text, |value| {
        let text = text_of(value)?;
        left = left.checked_sub(text.len()).ok_or(FillError::TooLarge)?;
        Ok::<_, FillError>(text)
    });
    Ok(Data::new(filled?.into_bytes()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_core::id::{ConfigId, SecretId};
    use mesh_core::object::Task;
    use mesh_core::spec::{ConfigReference, SecretReference};

    use super::*;
    use crate::samples;

    fn file(path: &str) -> FileTarget {
        FileTarget { path: path.into(), uid: "0".into(), gid: "0".into(), mode: 0o400 }
    }

    /// Gets the secret `key` and the config `/app.conf`.
    fn task() -> Task {
        let mut task = samples::task(1, 1);
        let spec = &mut Arc::make_mut(&mut task.spec).container;
        let secret = SecretId::from_bits(7);
        spec.secrets.push(SecretReference { secret, name: "key.v1".into(), file: file("key") });
        let config = ConfigId::from_bits(8);
        spec.configs.push(ConfigReference { config, name: "app".into(), file: file("/app.conf") });
        spec.env = vec!["LEVEL={{.Task.Slot}}".into()];
        task
    }

    fn files_of(config: &str, is_template: bool) -> Result<Vec<TaskFile>, ContentError> {
        let (task, node) = (task(), samples::node());
        let mut set = AssignmentSet::default();
        let view = |text: &str, is_template| ContentView { data: Data::new(text.as_bytes()), is_template };
        set.secrets.insert(SecretId::from_bits(7), view("hunter2", false));
        set.configs.insert(ConfigId::from_bits(8), view(config, is_template));
        files(&set, &TaskValues { task: &task, node: node.id, hostname: &node.hostname })
    }

    #[test]
    fn files_have_what_the_managers_told_and_their_place() {
        let (task, node) = (task(), samples::node());
        let values = TaskValues { task: &task, node: node.id, hostname: &node.hostname };
        let error = files(&AssignmentSet::default(), &values).unwrap_err().to_string();
        assert!(error.starts_with("secret key.v1 did not reach this node"), "{error}");
        let files = files_of("{{.Task.Slot}}", false).unwrap();
        assert_eq!(files[0].target.path, "/run/secrets/key");
        assert_eq!(files[0].data.expose(), b"hunter2");
        assert_eq!(files[1].data.expose(), b"{{.Task.Slot}}", "no template");
    }

    #[test]
    fn a_template_gets_what_its_task_has() {
        let text = r#"slot={{.Task.Slot}} key={{secret "key"}} level={{env "LEVEL"}} none={{env "LEV"}}."#;
        assert_eq!(files_of(text, true).unwrap()[1].data.expose(), b"slot=1 key=hunter2 level=1 none=.");
        let error = files_of(r#"{{secret "other"}}"#, true).unwrap_err().to_string();
        assert_eq!(error, "config app: secret target other not found");
        let endless = r#"{{secret "key"}}"#.repeat(FILLED_MAX / 7 + 1);
        assert_eq!(
            files_of(&endless, true).unwrap_err().to_string(),
            "config app: a filled-in template has at most 1000 KiB"
        );
    }
}
