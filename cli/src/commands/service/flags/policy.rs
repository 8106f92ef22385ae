//! Flags that set a service's network policy labels.

use clap::Args;
use mesh_api::engine::service::{NAMESPACE_LABEL, ServiceSpec};
use mesh_policy::{Label, Rule};

use crate::error::CliError;

/// The `service create` flags for network policy.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Network policy")]
#[expect(
    clippy::struct_field_names,
    reason = "clap derives the flag names from the field names"
)]
pub struct PolicyFlags {
    /// Allow connections only from these services, such as app:5432, '/monitor*' or none
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_from: Vec<String>,
    /// Allow only these clients to connect to the published ports, such as 203.0.113.0/24 or 198.51.100.7:443
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_client: Vec<String>,
    /// Allow only these destinations outside the cluster, such as api.example.com:443, 10.8.0.0/16, internet or none
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_egress: Vec<String>,
}

/// The `service update` flags for network policy.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Network policy")]
#[expect(
    clippy::struct_field_names,
    reason = "clap derives the flag names from the field names"
)]
pub struct PolicyUpdateFlags {
    /// Allow connections from a service, such as app:5432. Once a rule exists, unlisted services are denied
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_from_add: Vec<String>,
    /// Remove a rule, or all rules for a service, and close the affected connections. Use --label-rm mesh.allow to
    /// return to the swarm's default policy
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_from_rm: Vec<String>,
    /// Allow clients at the published ports, such as 203.0.113.0/24. Once a rule exists, unlisted clients are denied
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_client_add: Vec<String>,
    /// Remove a rule, or all rules for a subnet. Use --label-rm mesh.clients to allow everything
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_client_rm: Vec<String>,
    /// Allow a destination outside the cluster, such as api.example.com:443. Once a rule exists, unlisted destinations
    /// are denied
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_egress_add: Vec<String>,
    /// Remove a rule, or all rules for a destination. Use --label-rm mesh.egress to allow everything
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    allow_egress_rm: Vec<String>,
}

impl PolicyFlags {
    /// Adds the rules to the labels of `spec`. Fails if a rule is malformed.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        edit(spec, Label::Allow, &self.allow_from, &[])?;
        edit(spec, Label::Clients, &self.allow_client, &[])?;
        edit(spec, Label::Egress, &self.allow_egress, &[])
    }
}

impl PolicyUpdateFlags {
    /// Removes and adds rules in the labels of `spec`. Fails if a rule is malformed, or if a rule to remove is missing.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        edit(spec, Label::Allow, &self.allow_from_add, &self.allow_from_rm)?;
        edit(
            spec,
            Label::Clients,
            &self.allow_client_add,
            &self.allow_client_rm,
        )?;
        edit(spec, Label::Egress, &self.allow_egress_add, &self.allow_egress_rm)
    }
}

/// Removes and adds rules in one network policy label. If no rules remain, sets the label to `none`, because deleting
/// the label could allow more traffic.
fn edit(spec: &mut ServiceSpec, label: Label, added: &[String], removed: &[String]) -> Result<(), CliError> {
    if added.is_empty() && removed.is_empty() {
        return Ok(());
    }
    let (key, stack) = (
        label.key(),
        spec.labels.get(NAMESPACE_LABEL).map_or("", String::as_str),
    );
    let parse = |text: &str| {
        let invalid = |error: mesh_policy::RuleError| {
            CliError::Usage(format!("invalid rule {text:?} for {key}: {}", error.reason))
        };
        mesh_policy::parse(label, text, stack)
            .map(|mut rules| rules.pop())
            .map_err(invalid)
    };
    // Keep each rule's original text, so that rewriting the label does not normalize the user's spelling.
    let mut rules: Vec<(&str, Rule)> = Vec::new();
    for text in spec.labels.get(key).into_iter().flat_map(|text| text.split(',')) {
        rules.extend(parse(text)?.map(|rule| (text.trim(), rule)));
    }
    for text in removed {
        let (gone, before) = (parse(text)?, rules.len());
        let is_gone = |rule: &Rule| {
            gone.as_ref()
                .is_some_and(|gone| gone == rule || (gone.ports.is_none() && gone.peer == rule.peer))
        };
        rules.retain(|(_, rule)| !is_gone(rule));
        if rules.len() == before {
            return Err(CliError::Failed(format!(
                "{key} has no rule {text}; write it as `meshctl policy ls` shows it, with any leading /"
            )));
        }
    }
    for text in added {
        match parse(text)? {
            None if !rules.is_empty() || added.len() > 1 => {
                return Err(CliError::Usage(format!(
                    "\"none\" cannot be combined with other rules of {key}"
                )));
            }
            Some(rule) if rules.iter().all(|(_, known)| *known != rule) => rules.push((text.trim(), rule)),
            _ => {}
        }
    }
    let texts: Vec<_> = rules.iter().map(|(text, _)| *text).collect();
    let value = if texts.is_empty() {
        "none".to_owned()
    } else {
        texts.join(", ")
    };
    spec.labels.insert(key.to_owned(), value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(label: &str, added: &[&str], removed: &[&str]) -> Result<String, CliError> {
        let labels = [(NAMESPACE_LABEL, "shop"), ("mesh.allow", label)]
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let mut spec = ServiceSpec {
            labels: labels.into(),
            ..ServiceSpec::default()
        };
        let [added, removed] =
            [added, removed].map(|texts| texts.iter().map(ToString::to_string).collect::<Vec<_>>());
        edit(&mut spec, Label::Allow, &added, &removed).map(|()| spec.labels["mesh.allow"].clone())
    }

    #[test]
    fn policy_edit_matches_equivalent_rule_spellings() {
        assert_eq!(
            edited("none", &["app:80", "/shop_app:80/tcp", "/x"], &[]).unwrap(),
            "app:80, /x"
        );
        assert_eq!(
            edited("app:80,app:81, db", &[], &["/shop_app:80"]).unwrap(),
            "app:81, db"
        );
        assert_eq!(edited("app:80,app:81", &[], &["app"]).unwrap(), "none");
    }

    #[test]
    fn policy_edit_without_effect_is_rejected() {
        assert!(
            edited("app", &[], &["app:80"])
                .unwrap_err()
                .to_string()
                .contains("has no rule app:80")
        );
        assert!(
            edited("app", &["none"], &[])
                .unwrap_err()
                .to_string()
                .contains("cannot be combined")
        );
    }
}
