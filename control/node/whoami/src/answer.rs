//! The response body that identifies the task, as text or JSON.

use std::env;

/// The response fields that identify this task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity(Vec<(&'static str, String)>);

/// Pairs of a response field and the environment variable that provides its value.
const FROM_ENVIRONMENT: [(&str, &str); 5] = [
    ("task", "MESH_TASK_ID"),
    ("name", "MESH_TASK_NAME"),
    ("slot", "MESH_TASK_SLOT"),
    ("service", "MESH_SERVICE_NAME"),
    ("node", "MESH_NODE_HOSTNAME"),
];

impl Identity {
    /// Builds the task's identity from `version`, the environment and the host name. Missing values are empty.
    pub fn of_environment(version: &str) -> Self {
        let mut fields = vec![("version", version.to_owned())];
        for (key, variable) in FROM_ENVIRONMENT {
            fields.push((key, env::var(variable).unwrap_or_default()));
        }
        let hostname = nix::unistd::gethostname()
            .ok()
            .and_then(|name| name.into_string().ok());
        fields.push(("hostname", hostname.unwrap_or_default()));
        Self(fields)
    }

    /// Builds a response body from the identity fields followed by the request-specific fields.
    pub fn answer(&self, request: &[(&'static str, String)]) -> Answer {
        Answer(self.0.iter().chain(request).cloned().collect())
    }
}

/// The key-value pairs of one response body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer(Vec<(&'static str, String)>);

impl Answer {
    /// Formats the fields as `key=value` lines. Control characters in values become `?`, so a request cannot inject
    /// lines.
    pub fn lines(&self) -> String {
        let mut lines = String::new();
        for (key, value) in &self.0 {
            lines.extend([key, "=", &value.replace(char::is_control, "?"), "\n"]);
        }
        lines
    }

    /// Formats the fields as a JSON object with string values.
    pub fn json(&self) -> String {
        let fields = self
            .0
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone().into()));
        let mut text = serde_json::Value::Object(fields.collect()).to_string();
        text.push('\n');
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newline_in_value_cannot_add_line_to_response() {
        let identity = Identity(vec![("version", "1".into()), ("task", "t".into())]);
        let answer = identity.answer(&[("path", "/a\nversion=9".into())]);
        assert_eq!(answer.lines(), "version=1\ntask=t\npath=/a?version=9\n");
        let json: serde_json::Value = serde_json::from_str(&answer.json()).expect("JSON");
        assert_eq!(json["path"], "/a\nversion=9");
    }
}
