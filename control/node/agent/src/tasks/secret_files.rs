//! Builds the files for a task's secrets and configs, and renders those that are templates.

use mesh_model::assignment::AssignmentSet;
use mesh_model::content::{ContentView, Data, content_path};
use mesh_model::object::ObjectKind;
use mesh_model::spec::{ContainerSpec, FileTarget};
use mesh_model::template::{Context, Sources, TemplateError};
use mesh_runtime::task::TaskFile;

/// An error in providing a secret or config to a task.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// The secret or config is not among those that the managers sent to this node.
    #[error(
        "{kind} {name} is not available on this node: it was removed, or the tasks of this node have more than 16 MiB of \
         secrets and configs"
    )]
    Missing { kind: ObjectKind, name: String },
    /// The secret or config is a template that cannot be rendered.
    #[error("{kind} {name}: {source}")]
    Template {
        kind: ObjectKind,
        name: String,
        source: RenderError,
    },
}

/// An error in rendering a secret or config as a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    /// The template is not valid UTF-8.
    #[error("a template must be valid UTF-8")]
    NotUtf8,
    /// The template could not be parsed or rendered, or it exceeded a limit.
    #[error(transparent)]
    Render(#[from] TemplateError),
}

/// Returns the files for the secrets and configs that `spec` refers to. `set` is the state that the managers sent to
/// this node. `env` is the task's environment, with its templates expanded.
///
/// Fails if a secret or config is missing from `set`, or if its template cannot be rendered.
pub fn files(
    set: &AssignmentSet,
    spec: &ContainerSpec,
    env: &[String],
    context: &Context<'_>,
) -> Result<Vec<TaskFile>, ContentError> {
    let secrets = spec.secrets.iter().map(|it| {
        (
            ObjectKind::Secret,
            &it.name,
            &it.file,
            set.secrets.get(&it.secret),
        )
    });
    let configs = spec.configs.iter().map(|it| {
        (
            ObjectKind::Config,
            &it.name,
            &it.file,
            set.configs.get(&it.config),
        )
    });
    let references = secrets.chain(configs);
    // As in Swarm, a template can include another secret or config of the same task. The template refers to it by its
    // target path. The included data is inserted verbatim, even if it contains template syntax.
    let render = |data: &Data| -> Result<Data, RenderError> {
        let text = str::from_utf8(data.expose()).map_err(|_| RenderError::NotUtf8)?;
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
        let view = view.ok_or_else(|| ContentError::Missing {
            kind,
            name: name.clone(),
        })?;
        let data = if view.is_template {
            render(&view.data).map_err(|source| ContentError::Template {
                kind,
                name: name.clone(),
                source,
            })?
        } else {
            view.data.clone()
        };
        Ok(TaskFile {
            target: FileTarget {
                path: content_path(kind, file),
                ..file.clone()
            },
            data,
        })
    };
    references.clone().map(file).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_model::id::{ConfigId, SecretId};
    use mesh_model::object::Task;
    use mesh_model::spec::{ConfigReference, SecretReference};

    use super::*;
    use crate::samples;
    use crate::tasks::launch::{LaunchError, launch};

    fn file(path: &str) -> FileTarget {
        FileTarget {
            path: path.into(),
            uid: "0".into(),
            gid: "0".into(),
            mode: 0o400,
        }
    }

    /// Returns a task that uses the secret `key` and the config `/app.conf`.
    fn task() -> Task {
        let mut task = samples::task(1, 1);
        let spec = &mut Arc::make_mut(&mut task.spec).container;
        let secret = SecretId::from_bits(7);
        spec.secrets.push(SecretReference {
            secret,
            name: "key.v1".into(),
            file: file("key"),
        });
        let config = ConfigId::from_bits(8);
        spec.configs.push(ConfigReference {
            config,
            name: "app".into(),
            file: file("/app.conf"),
        });
        spec.env = vec!["LEVEL={{.Task.Slot}}".into()];
        task
    }

    fn files_of(config: &str, is_template: bool) -> Result<Vec<TaskFile>, LaunchError> {
        let (task, node) = (task(), samples::node());
        let mut set = AssignmentSet::default();
        let view = |text: &str, is_template| ContentView {
            data: Data::new(text.as_bytes()),
            is_template,
        };
        set.secrets.insert(SecretId::from_bits(7), view("hunter2", false));
        set.configs
            .insert(ConfigId::from_bits(8), view(config, is_template));
        launch(&task, &node, &set).map(|launch| launch.files)
    }

    #[test]
    fn secrets_and_configs_become_files_at_their_target_paths() {
        let (task, node) = (task(), samples::node());
        let error = launch(&task, &node, &AssignmentSet::default())
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("secret key.v1 is not available on this node"),
            "{error}"
        );
        let files = files_of("{{.Task.Slot}}", false).unwrap();
        assert_eq!(files[0].target.path, "/run/secrets/key");
        assert_eq!(files[0].data.expose(), b"hunter2");
        assert_eq!(
            files[1].data.expose(),
            b"{{.Task.Slot}}",
            "a config that is not a template stays unrendered"
        );
    }

    #[test]
    fn config_template_can_read_task_fields_secrets_and_environment() {
        let text = r#"slot={{.Task.Slot}} key={{secret "key"}} level={{env "LEVEL"}} none={{env "LEV"}}."#;
        assert_eq!(
            files_of(text, true).unwrap()[1].data.expose(),
            b"slot=1 key=hunter2 level=1 none=."
        );
        let error = files_of(r#"{{secret "other"}}"#, true).unwrap_err().to_string();
        assert_eq!(error, "config app: secret target other not found");
        let endless = format!("{{{{range 1001}}}}{}{{{{end}}}}", "x".repeat(1024));
        assert_eq!(
            files_of(&endless, true).unwrap_err().to_string(),
            "config app: the rendered template is larger than 1000 KiB"
        );
    }
}
