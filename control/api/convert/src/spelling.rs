//! Returns a spec as its client has written it. Terraform and Ansible compare the two, and would always see a change.
//!
//! The validated spec stays the only source of truth. A [`Spelling`] lists the fields that the client has written in
//! another way, each with the value that it stands for. An entry applies only while the field still has that value.

use std::collections::BTreeSet;

use mesh_api::engine::service::ServiceSpec;
use mesh_model::spec::Spelling;
use serde_json::{Value, json};

/// The keys that lead to a field, its canonical value and the client's value. `null` stands for an absent field.
type Entry = (Vec<String>, Value, Value);

pub fn record(canonical: &ServiceSpec, written: &ServiceSpec) -> Spelling {
    let mut entries = Vec::new();
    compare(Vec::new(), &json!(canonical), &json!(written), &mut entries);
    Spelling(if entries.is_empty() {
        String::new()
    } else {
        json!(entries).to_string()
    })
}

fn compare(path: Vec<String>, canonical: &Value, written: &Value, entries: &mut Vec<Entry>) {
    match (canonical, written) {
        _ if canonical == written => {}
        (Value::Object(one), Value::Object(other)) => {
            for key in one.keys().chain(other.keys()).collect::<BTreeSet<_>>() {
                compare(
                    path.iter().chain([key]).cloned().collect(),
                    &canonical[key],
                    &written[key],
                    entries,
                );
            }
        }
        _ => entries.push((path, canonical.clone(), written.clone())),
    }
}

pub fn apply(Spelling(text): &Spelling, canonical: ServiceSpec) -> ServiceSpec {
    let Ok(entries) = serde_json::from_str::<Vec<Entry>>(text) else {
        return canonical;
    };
    let mut spec = json!(canonical);
    for (mut path, meant, written) in entries {
        if let Some(key) = path.pop()
            && let Some(Value::Object(fields)) =
                path.iter().try_fold(&mut spec, |value, key| value.get_mut(key))
            && *fields.get(&key).unwrap_or(&Value::Null) == meant
        {
            fields.remove(&key);
            fields.extend((!written.is_null()).then_some((key, written)));
        }
    }
    serde_json::from_value(spec).unwrap_or(canonical)
}

/// Fills in the fields that Swarm stores as enumerations or plain numbers, and so returns even if the client omits them.
pub fn fill_like_swarm(spec: &mut ServiceSpec) {
    let fill = |text: &mut String, default: &str| text.push_str(if text.is_empty() { default } else { "" });
    fill(&mut spec.task_template.runtime, "container");
    for mount in spec
        .task_template
        .container_spec
        .iter_mut()
        .flat_map(|it| &mut it.mounts)
    {
        fill(&mut mount.kind, "bind");
    }
    if let Some(policy) = &mut spec.task_template.restart_policy {
        fill(&mut policy.condition, "any");
        policy.max_attempts.get_or_insert(0);
    }
    for config in spec.update_config.iter_mut().chain(&mut spec.rollback_config) {
        fill(&mut config.failure_action, "pause");
        fill(&mut config.order, "stop-first");
    }
    if let Some(endpoint) = &mut spec.endpoint_spec {
        fill(&mut endpoint.mode, "vip");
        for port in &mut endpoint.ports {
            fill(&mut port.protocol, "tcp");
            fill(&mut port.publish_mode, "ingress");
        }
    }
}
