//! Converts the `build` sections of a project into arguments that both `docker build` and `buildah build` accept.

mod order;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mesh_api::engine::service::NAMESPACE_LABEL;
use serde_json::{Map, Value};

use crate::error::{ComposeError, at};
use crate::keys::{BUILD, Shape};
use crate::resolve::expand_home;
use crate::variables::Variables;
use crate::{LoadContext, unsupported};

type Fields = Map<String, Value>;

/// The keys of a `build` section that become a flag, with one occurrence for each of their values.
const FLAGS: [(&str, &str); 12] = [
    ("args", "build-arg"),
    ("additional_contexts", "build-context"),
    ("cache_from", "cache-from"),
    ("cache_to", "cache-to"),
    ("extra_hosts", "add-host"),
    ("labels", "label"),
    ("network", "network"),
    ("no_cache", "no-cache"),
    ("shm_size", "shm-size"),
    ("ssh", "ssh"),
    ("target", "target"),
    ("ulimits", "ulimit"),
];

/// The prefixes that make buildah write an image to a file or a server (containers-transports(5)).
const TRANSPORTS: &str =
    "atomic containers-storage dir docker docker-archive docker-daemon oci oci-archive ostree sif tarball";

/// The instructions for building one image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// The image's name, with a tag.
    pub image: String,
    /// Further names of the image.
    pub tags: Vec<String>,
    /// The build context, as an absolute path or a URL.
    pub context: String,
    pub inline_dockerfile: Option<String>,
    /// The platforms that the files allow, such as `linux/arm64`. An empty list allows any platform.
    pub platforms: Vec<String>,
    /// Whether to pull the base images even if the builder has them.
    pub pull: bool,
    /// The builder's flags for all other settings, each in the form `--NAME=VALUE`.
    pub flags: Vec<String>,
    /// The environment variables from which the builder reads secrets.
    pub environment: Variables,
}

impl Build {
    /// Returns all names of the image.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        [&self.image].into_iter().chain(&self.tags)
    }

    /// Appends the default tag to an image name that has none.
    pub fn with_tag(name: &str) -> String {
        let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
        if has_tag {
            name.to_owned()
        } else {
            format!("{name}:latest")
        }
    }
}

/// The origin of the name of a built image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageName {
    /// The service's `image`, or one of the `tags` of its build.
    Explicit,
    /// The name `STACK-SERVICE`, for a service without `image`.
    Generated,
}

fn sections(file: &mut Fields) -> impl Iterator<Item = &mut Fields> {
    let services = file
        .get_mut("services")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten();
    services.filter_map(|(_, service)| service.get_mut("build")?.as_object_mut())
}

/// Makes the paths in the `build` sections of one file absolute.
pub fn anchor(file: &mut Fields, context: &LoadContext) {
    for (key, value) in sections(file).flatten() {
        let paths = match (key.as_str(), value) {
            ("context", path) => vec![path],
            ("additional_contexts" | "ssh", Value::Object(paths)) => paths.values_mut().collect(),
            _ => continue,
        };
        for path in paths {
            if let Some(text) = path.as_str().filter(|text| !text.is_empty() && !is_remote(text)) {
                *path = context.path(&expand_home(text, context)).to_string_lossy().into();
            }
        }
    }
}

/// Makes the directory of an included project the context of its builds that have none.
pub fn set_default_contexts(file: &mut Fields, context: &LoadContext) {
    for section in sections(file) {
        section
            .entry("context")
            .or_insert_with(|| context.path(".").to_string_lossy().into());
    }
}

fn is_remote(context: &str) -> bool {
    context.contains("://")
        || ["git@", "github.com/", "service:"]
            .iter()
            .any(|it| context.starts_with(it))
}

pub fn image_name(stack: &str, name: &str, service: &Value) -> (String, ImageName) {
    match service["image"].as_str() {
        Some(image) => (image.to_owned(), ImageName::Explicit),
        None => (format!("{stack}-{name}").to_lowercase(), ImageName::Generated),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn tags(section: &Value) -> impl Iterator<Item = String> {
    items(&section["tags"])
        .filter_map(Value::as_str)
        .map(Build::with_tag)
}

/// Returns the names and tags of the image that the `build` section of the service `name` produces.
pub fn built_names(stack: &str, name: &str, service: &Value) -> impl Iterator<Item = (String, ImageName)> {
    let (image, origin) = image_name(stack, name, service);
    let tags = tags(&service["build"]).map(|tag| (tag, ImageName::Explicit));
    tags.chain([(Build::with_tag(&image), origin)])
}

/// Gives the service `selected` the image of another service with the same `build` section, unless it names an image. A
/// service that is not deployed has no built image of its own.
pub fn borrow_image(file: &mut Fields, stack: &str, selected: &str) -> Option<()> {
    let services = file.get_mut("services")?.as_object_mut()?;
    let section = services
        .get(selected)
        .filter(|it| it.get("image").is_none())?
        .get("build")?;
    let (name, twin) = services
        .iter()
        .find(|(name, it)| *name != selected && it.get("build") == Some(section))?;
    let (image, _) = image_name(stack, name, twin);
    let service = services.get_mut(selected)?.as_object_mut()?;
    service.remove("build");
    service.insert("image".to_owned(), image.into());
    Some(())
}

/// Replaces each `build` section of `file` with the name of its image, and returns those names with their tags. Also
/// removes the secrets that only builds use, which must not reach the cluster.
pub fn replace_with_images(file: &mut Fields, stack: &str) -> BTreeMap<String, ImageName> {
    let (mut images, mut of_builds, mut of_tasks) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    let source = |secret: &Value| secret["source"].as_str().map(str::to_owned);
    for (name, service) in file
        .get_mut("services")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
    {
        of_tasks.extend(
            items(&service["secrets"])
                .filter_map(source)
                .chain(crate::project::route_secrets(service)),
        );
        let (image, _) = image_name(stack, name, service);
        if service.get("build").is_some() {
            images.extend(built_names(stack, name, service));
        }
        if let Value::Object(service) = service
            && let Some(section) = service.remove("build")
        {
            of_builds.extend(items(&section["secrets"]).filter_map(source));
            service.insert("image".to_owned(), image.into());
            service.remove("platform");
        }
    }
    if let Some(Value::Object(secrets)) = file.get_mut("secrets") {
        secrets.retain(|name, _| of_tasks.contains(name) || !of_builds.contains(name));
    }
    images
}

/// Returns one build for each image of `file`, after the builds of its base images.
///
/// Fails if a key cannot be honoured, or if two builds of an image differ.
pub fn builds(file: &Fields, stack: &str, context: &LoadContext) -> Result<Vec<Build>, ComposeError> {
    let mut builds: Vec<Build> = Vec::new();
    let services = file
        .get("services")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    for (name, service) in services.filter(|(_, service)| service.get("build").is_some()) {
        let (key, (image, _)) = (format!("services.{name}.build"), image_name(stack, name, service));
        let mut build = convert(&image, service, context).map_err(at(&key))?;
        for secret in items(&service["build"]["secrets"]) {
            add_secret(&mut build, secret, file, context).map_err(at(&format!("{key}.secrets")))?;
        }
        build.flags.push(format!("--label={NAMESPACE_LABEL}={stack}"));
        match builds.iter().find(|other| other.image == build.image) {
            Some(other) if *other == build => {}
            Some(_) => {
                let message =
                    format!("another service builds {image} with other settings; rename one of the images");
                return Err(ComposeError::new(key, message));
            }
            None => builds.push(build),
        }
    }
    order::bases_first(builds, context)
}

fn convert(image: &str, service: &Value, context: &LoadContext) -> Result<Build, ComposeError> {
    let section = &service["build"];
    unsupported::check(&Shape::Mapping(&BUILD), section, "", &mut Vec::new())?;
    if image.contains('@') {
        return Err(ComposeError::invalid(
            "a built image gets a new digest; remove the digest from `image`",
        ));
    }
    if values(&section["additional_contexts"], context)
        .iter()
        .any(|it| it.contains("=service:"))
    {
        let message =
            "not supported: another service as a context; use the stages of one Dockerfile and `target`";
        return Err(ComposeError::new("additional_contexts", message));
    }
    let text = |key: &str| section[key].as_str().map(str::to_owned);
    let mut build = Build {
        image: Build::with_tag(image),
        tags: tags(section).collect(),
        context: text("context").unwrap_or_else(|| context.path(".").display().to_string()),
        inline_dockerfile: text("dockerfile_inline"),
        platforms: values(service.get("platform").unwrap_or(&section["platforms"]), context),
        pull: section["pull"] == true,
        ..Build::default()
    };
    context
        .check_links(Path::new(&build.context))
        .map_err(at("context"))?;
    let others = section["additional_contexts"]
        .as_object()
        .into_iter()
        .flat_map(Map::values);
    for path in others.filter_map(Value::as_str) {
        context
            .check_links(Path::new(path))
            .map_err(at("additional_contexts"))?;
    }
    if let Some(name) = build
        .names()
        .find(|name| TRANSPORTS.split(' ').any(|it| name.split(':').next() == Some(it)))
    {
        return Err(ComposeError::invalid(format!(
            "{name} is a destination for buildah; give the image another name"
        )));
    }
    let default_file = Path::new(&build.context).join("Dockerfile");
    if let Some(path) = text("dockerfile") {
        if build.inline_dockerfile.is_some() {
            return Err(ComposeError::invalid(
                "set only one of `dockerfile` and `dockerfile_inline`",
            ));
        }
        let dir = Path::new(if is_remote(&build.context) {
            ""
        } else {
            &build.context
        });
        if !is_remote(&build.context) {
            context
                .check_links(&context.path(&dir.join(&path).to_string_lossy()))
                .map_err(at("dockerfile"))?;
        }
        build.flags.push(format!("--file={}", dir.join(path).display()));
    } else if (context.stat)(&default_file).is_some() {
        context.check_links(&default_file).map_err(at("context"))?;
    }
    for (key, flag) in FLAGS {
        for value in values(&section[key], context) {
            let value = if key == "ssh" {
                value.trim_end_matches('=')
            } else {
                &value
            };
            context.budget.spend(value.len())?;
            build.flags.push(format!("--{flag}={value}"));
        }
    }
    Ok(build)
}

/// Returns the values of a flag. An entry of a mapping becomes `KEY=VALUE`. An entry without a value takes the value of
/// the variable `KEY`, and is omitted if that variable is not set.
fn values(value: &Value, context: &LoadContext) -> Vec<String> {
    let text = |value: &Value| match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Object(_) => Some(
            ["soft", "hard"]
                .map(|key| value[key].as_i64().unwrap_or(0).to_string())
                .join(":"),
        ),
        other => Some(other.to_string()),
    };
    let pair = |(key, value): (&String, &Value)| {
        Some(format!(
            "{key}={}",
            text(value).or_else(|| context.variables.get(key).cloned())?
        ))
    };
    match value {
        Value::Array(items) => items.iter().filter_map(text).collect(),
        Value::Object(entries) => entries.iter().filter_map(pair).collect(),
        scalar => text(scalar).into_iter().collect(),
    }
}

fn add_secret(
    build: &mut Build,
    reference: &Value,
    file: &Fields,
    context: &LoadContext,
) -> Result<(), ComposeError> {
    if let Some(key) = ["uid", "gid", "mode"]
        .into_iter()
        .find(|key| reference.get(key).is_some())
    {
        return Err(ComposeError::invalid(format!(
            "set {key} in the Dockerfile's `RUN --mount=type=secret` instead"
        )));
    }
    let name = reference["source"].as_str().unwrap_or_default();
    let secret = file.get("secrets").map_or(&Value::Null, |secrets| &secrets[name]);
    let source = if let Some(variable) = secret["environment"].as_str() {
        let value = context
            .variables
            .get(variable)
            .ok_or_else(|| ComposeError::invalid(format!("variable {variable} is not set")))?;
        // The project must not choose the name, or its `.env` file could set `LD_PRELOAD` for the builder.
        let variable = format!("MESH_BUILD_SECRET_{}", build.environment.len());
        build.environment.insert(variable.clone(), value.clone());
        format!("env={variable}")
    } else if let Some(path) = secret["file"].as_str() {
        context.check_links(Path::new(path))?;
        format!("src={path}")
    } else {
        return Err(ComposeError::invalid(format!(
            "define the secret {name:?} with `file` or `environment`"
        )));
    };
    let id = reference["target"].as_str().unwrap_or(name);
    if id.contains(',') || source.contains(',') {
        return Err(ComposeError::invalid(format!(
            "the target and path of secret {name:?} must not contain a comma"
        )));
    }
    build.flags.push(format!("--secret=id={id},{source}"));
    Ok(())
}
