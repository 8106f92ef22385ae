//! Loads files that follow the Compose Specification, and converts them into Engine API requests.
//!
//! `meshctl stack` uses this crate. It performs no I/O of its own: the caller supplies
//! the file contents, the environment variables and a function that reads referenced files. The request types come from
//! `mesh_api`.
//!
//! Loading has these steps, each in its own module:
//!
//! 1. `yaml` parses the text.
//! 2. `reader` validates it against the schema in `keys`, interpolates variables and expands short syntax.
//! 3. `resolve` makes paths absolute and names external resources.
//! 4. `load` follows `extends` and `include`, and `merge` applies each override file to the first file.
//! 5. `project` applies the profiles, and `environment` loads the environment files.
//!
//! Most steps depend on the [`Dialect`]. For example, Swarm's meaning loads environment files before the merge.
//!
//! `show` then prints the result for `stack config`. For `stack deploy`, `unsupported` reports keys without effect, and
//! the result is deserialized into the types in `model`. `adapt` rewrites the keys that are meant for a single host,
//! and `convert` builds the requests.
//!
//! # Examples
//!
//! ```
//! use mesh_compose::{Compose, LoadContext, SourceFile};
//!
//! let context = LoadContext { read: |path| std::fs::read(path), ..LoadContext::new("/srv/shop") };
//! let file = SourceFile { name: "compose.yaml".into(), text: "services: {web: {image: nginx}}".into() };
//! let compose = Compose::read(&[file], &context, true)?;
//! let stack = compose.stack("shop", &context)?;
//! assert_eq!(stack.services[0].name, "shop_web");
//! # Ok::<(), mesh_compose::ComposeError>(())
//! ```

mod adapt;
mod budget;
mod build;
mod context;
mod convert;
mod dialect;
mod dotenv;
mod environment;
mod error;
mod facts;
mod keys;
mod load;
mod merge;
mod model;
pub mod notation;
mod notices;
mod ports;
mod project;
mod reader;
mod resolve;
mod show;
#[cfg(test)]
mod tests;
mod unsupported;
mod variables;
mod volumes;
mod yaml;

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use self::adapt::CLIENT_PATH_KEY;
pub use self::adapt::private_ports::is_loopback_network;
pub use self::adapt::{ClientPaths, Deployed, NewVolume};
pub use self::budget::Budget;
pub use self::build::{Build, ImageName};
pub use self::context::{EnvFiles, FileInfo, LoadContext, Overridden, ReadError};
pub use self::convert::{IMAGE_LABEL, NAMESPACE_LABEL, ResolveImage, Stack, service_name};
pub use self::dialect::Dialect;
pub use self::error::ComposeError;
use self::error::Locations;
use self::keys::{FILE_KEYS, Shape};
use self::load::Loader;
use self::model::Project;
pub use self::project::{directory_name, top_level_name};
pub use self::variables::Variables;

/// The text of a Compose file, and the file name to show in errors and warnings.
#[derive(Debug, Clone)]
pub struct SourceFile {
    pub name: String,
    pub text: String,
}

/// One or more Compose files, validated and merged.
#[derive(Debug)]
pub struct Compose {
    file: Map<String, Value>,
    sources: Vec<SourceFile>,
    interpolate: bool,
    locations: Locations,
    /// Whether a top-level file declares version 3, which suggests that it was written for Swarm.
    pub declares_version_3: bool,
    /// The meaning that the files were given.
    pub dialect: Dialect,
    /// Warnings from reading the files, for example about unset variables.
    pub warnings: Vec<ComposeError>,
}

impl Compose {
    /// Parses and merges Compose files, and drops the services whose profiles are not enabled. Later files override
    /// earlier ones. Variables are substituted only if `interpolate` is set.
    ///
    /// Fails if a file is invalid, or if a file that it refers to cannot be read.
    pub fn read(
        files: &[SourceFile],
        context: &LoadContext,
        interpolate: bool,
    ) -> Result<Self, ComposeError> {
        let context = &project::context(files, context);
        let dialect = context.dialect.unwrap_or(Dialect::Compose);
        let mut loader = Loader {
            interpolate,
            dialect,
            locations: Locations::default(),
            warnings: context.warnings.clone(),
            extended: BTreeMap::new(),
        };
        let mut file = loader
            .project(files, context, 0)
            .map_err(|error| loader.locations.locate(error))?;
        let Loader {
            locations,
            mut warnings,
            ..
        } = loader;
        if dialect == Dialect::Compose {
            merge::normalize(&Shape::Mapping(&FILE_KEYS), &mut file);
        }
        project::apply_profiles(&mut file, context);
        resolve::finish(&mut file, context, &mut warnings).map_err(|error| locations.locate(error))?;
        let warnings = warnings
            .into_iter()
            .map(|warning| locations.locate(warning))
            .collect();
        let declares_version_3 = project::declares_version_3(files, context);
        Ok(Self {
            file,
            sources: files.to_vec(),
            interpolate,
            locations,
            declares_version_3,
            dialect,
            warnings,
        })
    }

    /// Returns the project's top-level `name`.
    pub fn name(&self) -> Option<&str> {
        self.file.get("name")?.as_str()
    }

    /// Returns the names that the services have in the stack `stack`.
    pub fn service_names(&self, stack: &str) -> Vec<String> {
        let names = self
            .file
            .get("services")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::keys);
        names.map(|name| convert::service_name(stack, name)).collect()
    }

    /// Returns the builds of the images of the stack `stack`. Fails if a `build` section cannot be honoured.
    pub fn builds(&self, stack: &str, context: &LoadContext) -> Result<Vec<Build>, ComposeError> {
        build::builds(&self.file, stack, context).map_err(|error| self.locations.locate(error))
    }

    /// Returns whether a service mounts a relative path that may become a volume. Only then does [`Self::stack`] need
    /// [`Deployed::volumes`].
    pub fn mounts_client_directory(&self, context: &LoadContext) -> bool {
        let services = self
            .file
            .get("services")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::values);
        let mounts = services
            .filter_map(|service| service["volumes"].as_array())
            .flatten();
        let mut paths = mounts
            .filter(|it| it[CLIENT_PATH_KEY].is_string())
            .filter_map(|it| it["source"].as_str());
        paths.any(|path| (context.stat)(path.as_ref()).is_none())
    }

    /// Returns whether a network is external. Only then does [`Self::stack`] need the networks in [`Deployed`].
    pub fn has_external_networks(&self) -> bool {
        let networks = self
            .file
            .get("networks")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(Map::values);
        networks.map(|network| &network["external"]).any(|it| *it == true)
    }

    /// Returns an error about the dotted path `key`, with the key's file and line.
    pub fn error(&self, key: &str, message: String) -> ComposeError {
        self.locations.locate(ComposeError::new(key, message))
    }

    /// Returns the merged file as YAML, as `stack config` prints it.
    pub fn to_yaml(&self) -> String {
        show::show(&self.file, self.interpolate && self.dialect == Dialect::Compose)
    }

    /// Builds the requests that deploy the stack `name`. References to secrets and configs have no IDs yet, so the
    /// caller must fill them in.
    ///
    /// Fails if a service is invalid or refers to an undefined resource, or if a referenced file cannot be read.
    pub fn stack(&self, name: &str, context: &LoadContext) -> Result<Stack, ComposeError> {
        let context = &project::context(
            &self.sources,
            &LoadContext {
                dialect: Some(self.dialect),
                ..context.clone()
            },
        );
        let mut file = self.file.clone();
        if let Some(selected) = &context.selected_service {
            build::borrow_image(&mut file, name, selected);
        }
        let facts = facts::of_services(&file, name);
        let built_images = build::replace_with_images(&mut file, name);
        let (file, mut warnings) = (Value::Object(file), Vec::new());
        let stack =
            unsupported::check(&Shape::Mapping(&FILE_KEYS), &file, "", &mut warnings).and_then(|()| {
                let mut project: Project = serde_path_to_error::deserialize(file).map_err(|error| {
                    ComposeError::new(error.path().to_string(), error.inner().to_string())
                })?;
                if self.dialect == Dialect::Compose {
                    adapt::single_host::adapt(&mut project, &mut warnings)?;
                    adapt::private_ports::apply_internal(
                        &mut project,
                        &context.deployed.internal_networks,
                        &mut warnings,
                    );
                }
                let client_paths = adapt::adapt(&mut project, name, context, &mut warnings)?;
                let written = self.file.get("services").unwrap_or(&Value::Null);
                if self.dialect == Dialect::Compose {
                    adapt::behaviour::apply(&mut project, &mut warnings);
                } else {
                    adapt::behaviour::warn(&project, written, &mut warnings);
                }
                warnings.extend(notices::node_access(&project));
                Ok(Stack {
                    built_images,
                    facts,
                    client_paths,
                    ..convert::stack(&project, name, context)?
                })
            });
        let locate = |error| self.locations.locate(error);
        Ok(Stack {
            warnings: warnings.into_iter().map(locate).collect(),
            ..stack.map_err(locate)?
        })
    }
}
