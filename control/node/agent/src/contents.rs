//! The files that a task gets of secrets and configs, with those filled in that are templates.

use mesh_core::assignment::AssignmentSet;
use mesh_core::command::content_path;
use mesh_core::content::{ContentView, Data};
use mesh_core::spec::{ContainerSpec, FileTarget};
use mesh_core::store::ObjectKind;
use mesh_core::template::{Context, Sources, TemplateError};
use mesh_runtime::task::TaskFile;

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
    /// The template is invalid, fails or exceeds a limit.
    #[error(transparent)]
    Render(#[from] TemplateError),
}

/// Returns the files for the secrets and configs of `spec`. `env` is the task's rendered environment.
pub fn files(
    set: &AssignmentSet,
    spec: &ContainerSpec,
    env: &[String],
    context: &Context<'_>,
) -> Result<Vec<TaskFile>, ContentError> {
    let secrets =
        spec.secrets.iter().map(|it| (ObjectKind::Secret, &it.name, &it.file, set.secrets.get(&it.secret)));
    let configs =
        spec.configs.iter().map(|it| (ObjectKind::Config, &it.name, &it.file, set.configs.get(&it.config)));
    let references = secrets.chain(configs);
    // As in Swarm, a template reads the task's other secrets and configs by their targets, and gets them unrendered.
    let render = |data: &Data| -> Result<Data, FillError> {
        let text = str::from_utf8(data.expose()).map_err(|_| FillError::NoText)?;
        let variables = env.iter().filter_map(|entry| entry.split_once('='));
        let variables =
            variables.map(|(name, value)| (("env", name.to_owned()), Data::new(value.as_bytes())));
        let contents = references.clone().filter_map(|(kind, _, file, view)| {
            Some(((kind.as_str(), file.path.clone()), view?.data.clone()))
        });
        let sources: Sources = variables.chain(contents).collect();
        Ok(Data::new(context.render_content(text, sources)?.into_bytes()))
    };
    let file = |(kind, name, file, view): (ObjectKind, &String, &FileTarget, Option<&ContentView>)| {
        let view = view.ok_or_else(|| ContentError::Untold { kind, name: name.clone() })?;
        let data = if view.is_template {
            render(&view.data).map_err(|source| ContentError::Template {
                kind,
                name: name.clone(),
                source,
            })?
        } else {
            view.data.clone()
        };
        Ok(TaskFile { target: FileTarget { path: content_path(kind, file), ..file.clone() }, data })
    };
    references.clone().map(file).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_core::id::{ConfigId, SecretId};
    use mesh_core::object::Task;
    use mesh_core::spec::{ConfigReference, SecretReference};

    use super::*;
    use crate::launch::{LaunchError, launch};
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

    fn files_of(config: &str, is_template: bool) -> Result<Vec<TaskFile>, LaunchError> {
        let (task, node) = (task(), samples::node());
        let mut set = AssignmentSet::default();
        let view = |text: &str, is_template| ContentView { data: Data::new(text.as_bytes()), is_template };
        set.secrets.insert(SecretId::from_bits(7), view("hunter2", false));
        set.configs.insert(ConfigId::from_bits(8), view(config, is_template));
        launch(&task, &node, &set).map(|launch| launch.files)
    }

    #[test]
    fn files_have_what_the_managers_told_and_their_place() {
        let (task, node) = (task(), samples::node());
        let error = launch(&task, &node, &AssignmentSet::default()).unwrap_err().to_string();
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
        let endless = format!("{{{{range 1001}}}}{}{{{{end}}}}", "x".repeat(1024));
        assert_eq!(
            files_of(&endless, true).unwrap_err().to_string(),
            "config app: the rendered template is larger than 1000 KiB"
        );
    }
}
