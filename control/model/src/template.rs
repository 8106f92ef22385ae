//! Swarm's service templates: Go templates in a task's host name, environment and mount sources, and in secrets and
//! configs that have a template driver.
//!
//! The data is `.Service.{ID,Name,Labels}`, `.Node.{ID,Hostname,Platform.{Architecture,OS}}` and
//! `.Task.{ID,Name,Slot}`. Every template can call `join`. Secrets and configs can also call `env`, `secret` and
//! `config`. Templates are untrusted input that runs inside meshd, so each [`Context`] has a [`Budget`].

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_template::ToValue;

pub use mesh_template::TemplateError;
use mesh_template::{Budget, Engine, Value, literals, map_field, tmap};

use crate::content::Data;
use crate::id::NodeId;
use crate::label::SERVICE_LABEL_PREFIX;
use crate::name;
use crate::object::{Node, Task, VOLUME_NAME_MAX};

/// Maximum total cost of parsing and rendering all templates of one task. `Budget` measures cost in bytes. This limit
/// allows about 130,000 evaluation steps, or several templates of the maximum size.
const TASK_BUDGET: usize = 32 << 20;

/// Work budget for rendering one host name template, in bytes. An evaluation step costs 256 bytes, so the budget allows
/// about 1,000 steps. The budget is small because the leader renders the host name of every task for DNS.
const HOSTNAME_BUDGET: usize = 256 << 10;

/// Maximum size of a rendered template, in bytes. A config has the same limit.
const OUTPUT_MAX: usize = 1000 << 10;

/// The placeholder that template fields and functions return during validation. It has the length of a task or service
/// ID, so that templates that `slice` an ID pass validation.
const PLACEHOLDER: &str = "xxxxxxxxxxxxxxxxxxxxxxxxx";

/// The values that the template functions `env`, `secret` and `config` return, keyed by function name and argument.
pub type Sources = BTreeMap<(&'static str, String), Data>;

/// The task and the node for which templates are rendered.
#[derive(Debug, Clone, Copy)]
pub struct TaskValues<'a> {
    /// The task. It includes the ID, name and labels of its service.
    pub task: &'a Task,
    /// The ID of the task's node.
    pub node: NodeId,
    /// The host name of the task's node.
    pub hostname: &'a str,
    /// The CPU architecture of the task's node, such as `x86_64`.
    pub arch: &'a str,
}

/// The state for rendering one task's templates. It holds the values that the templates can refer to, and a budget that
/// limits the total rendering work.
pub struct Context<'a> {
    /// The task's values that templates can refer to. `None` if templates are only being validated, before any task
    /// exists.
    values: Option<TaskValues<'a>>,
    data: OnceCell<Value>,
    budget: Budget,
}

impl<'a> Context<'a> {
    /// Creates a context that renders templates with the values of one task.
    pub fn new(values: TaskValues<'a>) -> Self {
        Self {
            values: Some(values),
            ..Self::validation()
        }
    }

    /// Creates a context with placeholder values, for checking templates before any task exists.
    pub fn validation() -> Self {
        Self {
            values: None,
            data: OnceCell::new(),
            budget: Budget::new(TASK_BUDGET),
        }
    }

    /// Renders the template `text`, which comes from an environment variable or a mount source.
    pub fn render(&self, text: &str) -> Result<String, TemplateError> {
        let rendered = self.render_spec(text, &self.budget)?;
        if rendered != text && rendered.contains('\0') {
            return Err(TemplateError::Execution {
                reason: "the result contains a NUL character".to_owned(),
            });
        }
        Ok(rendered)
    }

    /// Renders a host name template. Fails if rendering fails, or if it produces a reserved name or a name that would
    /// corrupt `/etc/hosts` or a DNS record. Text without template actions is returned unchecked.
    pub fn render_hostname(&self, text: &str) -> Result<String, TemplateError> {
        let rendered = self.render_spec(text, &Budget::new(HOSTNAME_BUDGET))?;
        let is_malformed =
            rendered.len() > 255 || rendered.contains(|c: char| c.is_whitespace() || c.is_control());
        if rendered != text && (is_malformed || name::is_reserved(&rendered)) {
            return Err(TemplateError::Execution {
                reason: format!("\"{rendered:.64}\" is not a valid host name"),
            });
        }
        Ok(rendered)
    }

    /// Renders the contents of a secret or config as a template.
    ///
    /// The template functions `env`, `secret` and `config` look up values in `sources`. As in Swarm, `env` returns an
    /// empty string for a missing value, whereas `secret` and `config` fail. A value that is not valid UTF-8 counts as
    /// missing. If this context was created by [`Self::validation`], all three functions return a placeholder for a
    /// missing value.
    pub fn render_content(&self, text: &str, sources: Sources) -> Result<String, TemplateError> {
        let sources = Arc::new(sources);
        let is_validation = self.values.is_none();
        let engine =
            ["env", "secret", "config"]
                .into_iter()
                .fold(self.engine(&self.budget), |engine, function| {
                    let sources = sources.clone();
                    engine.function(function, move |args| {
                        let [Value::String(name)] = args else {
                            return Err(format!("{function} expects one string"));
                        };
                        let data = sources.get(&(function, name.to_string()));
                        match data.and_then(|data| str::from_utf8(data.expose()).ok()) {
                            Some(text) => Ok(text.to_value()),
                            None if is_validation => Ok(PLACEHOLDER.to_value()),
                            None if function == "env" => Ok("".to_value()),
                            None => Err(format!("{function} target {name} not found")),
                        }
                    })
                });
        engine.parse(text)?.render(self.data(), OUTPUT_MAX)
    }

    fn render_spec(&self, text: &str, budget: &Budget) -> Result<String, TemplateError> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        self.engine(budget).parse(text)?.render(self.data(), OUTPUT_MAX)
    }

    fn engine(&self, budget: &Budget) -> Engine {
        // Validation renders the template with placeholder data, because the real labels are not known yet. `any_label`
        // therefore accepts any key in `.Service.Labels`. It recognizes `.Service.Labels` as the only empty map in the
        // placeholder data.
        let any_label = |value: &Value, name: &str| match value {
            Value::Map(labels) if labels.is_empty() => Ok(PLACEHOLDER.to_value()),
            _ => map_field(value, name),
        };
        Engine::new(
            budget,
            if self.values.is_some() {
                map_field
            } else {
                any_label
            },
            Value::clone,
        )
        .with_swarm_join()
    }

    fn data(&self) -> &Value {
        self.data.get_or_init(|| {
            let text = |get: fn(TaskValues<'_>) -> String| self.values.map_or_else(|| PLACEHOLDER.to_owned(), get);
            let labels = self.values.iter().flat_map(|it| &it.task.spec.container.labels);
            let labels = labels.filter_map(|(key, value)| {
                Some((key.strip_prefix(SERVICE_LABEL_PREFIX)?.into(), value.to_value()))
            });
            tmap! {
                "Service" => tmap! {
                    "ID" => text(|it| it.task.service.to_string()),
                    "Name" => text(|it| it.task.service_name.to_string()),
                    "Labels" => Value::Map(Arc::new(labels.collect())),
                },
                "Node" => tmap! {
                    "ID" => text(|it| it.node.to_string()),
                    "Hostname" => text(|it| it.hostname.to_owned()),
                    "Platform" => tmap! { "Architecture" => text(|it| it.arch.to_owned()), "OS" => "linux" },
                },
                "Task" => tmap! {
                    "ID" => text(|it| it.task.id.to_string()),
                    "Name" => text(|it| it.task.name()),
                    "Slot" => text(|it| if it.task.slot == 0 { it.node.to_string() } else { it.task.slot.to_string() }),
                },
            }
        })
    }
}

/// Returns whether the template `text` has another result for every task.
pub fn depends_on_task(text: &str) -> bool {
    text.contains("{{") && (text.contains(".Task.ID") || text.contains(".Task.Name"))
}

/// Returns whether the result of the template `text` depends on the node of `task`.
fn depends_on_node(text: &str, task: &Task) -> bool {
    // In a global service, the slot is the node's ID.
    text.contains(".Node") || (task.slot == 0 && text.contains(".Slot"))
}

/// Returns the results that the template `text` has if `task` runs on one of `nodes`.
pub fn render_on_nodes<'a>(text: &str, task: &Task, nodes: impl Iterator<Item = &'a Node>) -> Vec<String> {
    let render = |node: &Node| {
        let context = Context::new(TaskValues {
            task,
            node: node.id,
            hostname: &node.description.hostname,
            arch: &node.description.arch,
        });
        context.render(text).ok()
    };
    let count = if depends_on_node(text, task) {
        usize::MAX
    } else {
        1
    };
    nodes.take(count).filter_map(render).collect()
}

/// Returns the names of the task's local volumes. A template stays unexpanded if it depends on the task's ID or node, or if
/// it does not produce a name.
pub fn volume_names(task: &Task) -> Vec<String> {
    let context = Context::new(TaskValues {
        task,
        node: NodeId::from_bits(0),
        hostname: "",
        arch: "",
    });
    let render = |name: &str| {
        let is_stable = !depends_on_node(name, task) && !depends_on_task(name);
        let rendered = is_stable.then(|| context.render(name).ok()).flatten();
        rendered
            .filter(|name| name.len() <= VOLUME_NAME_MAX)
            .unwrap_or_else(|| name.to_owned())
    };
    task.spec.node_volumes().map(render).collect()
}

/// Replaces each `{{...}}` action in the host name template `text` with the letter `x`, so that the result can be
/// validated as a host name.
pub fn sample(text: &str) -> String {
    literals(text, &Budget::new(HOSTNAME_BUDGET)).map_or_else(|_| text.to_owned(), |texts| texts.join("x"))
}

/// Returns whether `rendered` matches the template `text`, treating each `{{...}}` action as a wildcard.
pub fn matches_rendered(text: &str, rendered: &str) -> bool {
    let Ok(texts) = literals(text, &Budget::new(TASK_BUDGET)) else {
        return text == rendered;
    };
    let Some((first, others)) = texts.split_first() else {
        return false;
    };
    let Some(mut rest) = rendered.strip_prefix(first) else {
        return false;
    };
    let Some((last, between)) = others.split_last() else {
        return rest.is_empty();
    };
    for text in between {
        let Some((_, after)) = rest.split_once(text) else {
            return false;
        };
        rest = after;
    }
    rest.ends_with(last)
}
