//! Collects the parts of the services that their specs cannot carry, and that the server's plan needs.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use mesh_api::mesh::ServiceFacts;
use serde_json::{Map, Value};

use crate::build::{Build, ImageName, built_names, image_name};
use crate::convert::service_name;

/// Returns the facts of each service in the merged `file`, by its name in `stack`.
pub fn of_services(file: &Map<String, Value>, stack: &str) -> BTreeMap<String, ServiceFacts> {
    let services = || {
        file.get("services")
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
    };
    let mut builds = BTreeMap::new();
    for (name, service) in services().filter(|(_, it)| it.get("build").is_some()) {
        let context = context_id(&service["build"]["context"]);
        builds.extend(
            built_names(stack, name, service).map(|(image, origin)| (image, (context.clone(), origin))),
        );
    }
    let facts = services().map(|(name, service)| {
        let (image, _) = image_name(stack, name, service);
        let build = builds.get(&Build::with_tag(&image));
        let facts = ServiceFacts {
            build_context: build.map(|(context, _)| context.clone()),
            has_generated_image_name: build.is_some_and(|(_, origin)| *origin == ImageName::Generated),
            has_pull_policy: false,
            exposed_ports: service["expose"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(first_port)
                .collect(),
        };
        (service_name(stack, name), facts)
    });
    facts.collect()
}

/// Returns an identifier that is equal for equal contexts within one request. A context's URL can contain a password.
fn context_id(context: &Value) -> String {
    let mut hasher = DefaultHasher::new();
    context.to_string().hash(&mut hasher);
    format!("{:x}", hasher.finish())
}

/// Returns the number of an entry such as `5432`, `5432/tcp` or `5432-5433`.
fn first_port(entry: &Value) -> Option<u16> {
    let text = entry.as_str().map_or_else(|| entry.to_string(), str::to_owned);
    text.split(['/', '-']).next()?.parse().ok()
}
