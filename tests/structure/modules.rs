//! Builds the module tree of a crate and resolves paths to the files that define them.

use std::collections::{BTreeMap, BTreeSet};

use syn::{Item, ItemMod, Lit, Meta};

use crate::paths::{self, Path};
use crate::sources::Sources;

/// Maximum number of re-exports that are followed to resolve a path. The limit prevents endless recursion on circular
/// imports.
const MAX_REEXPORT_DEPTH: usize = 8;

/// The non-test modules of a crate. The first is the crate root.
pub struct Crate(Vec<Module>);

struct Module {
    file: String,
    /// Index of the parent module. The root is its own parent.
    parent: usize,
    names: BTreeMap<String, Vec<Binding>>,
    globs: Vec<Path>,
    /// The Rust paths, such as `crate::a::B`, that the module's code refers to.
    used: Vec<Path>,
}

/// The item that a name is bound to in a module.
enum Binding {
    /// An item that the module itself defines.
    Defined,
    Module(usize),
    Import(Path),
}

/// A dependency of the file `from` on the item `name` in the file `to`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Use {
    pub from: String,
    pub to: String,
    pub name: String,
}

/// The location of a module's source.
struct Location {
    file: String,
    /// The directory that contains the source files of this module's submodules.
    folder: String,
}

impl Crate {
    /// Parses the crate whose root is `file`.
    pub fn read(sources: &Sources, file: &str) -> Self {
        let mut read = Self(Vec::new());
        let folder = folder_of(file).to_owned();
        read.add_file(
            sources,
            &Location {
                file: file.to_owned(),
                folder,
            },
            0,
        );
        read
    }

    pub fn files(&self) -> BTreeSet<&str> {
        self.0.iter().map(|module| module.file.as_str()).collect()
    }

    /// Returns the dependencies between the crate's files, except those of a module on a module that encloses it.
    pub fn uses(&self) -> BTreeSet<Use> {
        let mut uses = BTreeSet::new();
        for (number, module) in self.0.iter().enumerate() {
            for path in &module.used {
                for (definer, name) in self.resolve(number, path, 0) {
                    if !self.encloses(definer, number) {
                        uses.insert(Use {
                            from: module.file.clone(),
                            to: self.0[definer].file.clone(),
                            name,
                        });
                    }
                }
            }
        }
        uses.retain(|found| found.from != found.to);
        uses
    }

    /// Returns whether the module with index `outer` is the module with index `inner` or one of its ancestors.
    fn encloses(&self, outer: usize, inner: usize) -> bool {
        outer == inner || (inner != 0 && self.encloses(outer, self.0[inner].parent))
    }

    fn add_file(&mut self, sources: &Sources, location: &Location, parent: usize) -> usize {
        let syntax = syn::parse_file(sources.text(&location.file));
        let syntax = syntax.unwrap_or_else(|error| panic!("{}: {error}", location.file));
        self.add(sources, location, &syntax.items, parent)
    }

    fn add(&mut self, sources: &Sources, location: &Location, items: &[Item], parent: usize) -> usize {
        let number = self.0.len();
        let file = location.file.clone();
        self.0.push(Module {
            file,
            parent,
            names: BTreeMap::new(),
            globs: Vec::new(),
            used: Vec::new(),
        });
        for item in items.iter().filter(|item| !paths::is_for_tests(attributes(item))) {
            self.0[number].used.extend(paths::named_by(item));
            match item {
                Item::Use(item) => self.0[number].import(paths::imports(item)),
                Item::Mod(module) => {
                    let child = self.add_child(sources, location, module, number);
                    self.0[number].add_name(module.ident.to_string(), Binding::Module(child));
                }
                item => {
                    for name in defined(item) {
                        self.0[number].add_name(name, Binding::Defined);
                    }
                }
            }
        }
        number
    }

    fn add_child(&mut self, sources: &Sources, around: &Location, module: &ItemMod, parent: usize) -> usize {
        let folder = format!("{}/{}", around.folder, module.ident);
        if let Some((_, items)) = &module.content {
            return self.add(
                sources,
                &Location {
                    file: around.file.clone(),
                    folder,
                },
                items,
                parent,
            );
        }
        let file = match path_attribute(module) {
            Some(path) => format!("{}/{path}", folder_of(&around.file)),
            None => format!("{folder}.rs"),
        };
        self.add_file(sources, &Location { file, folder }, parent)
    }

    /// Resolves the Rust path `path`, which appears in the module with index `at`. Returns the index of each module
    /// that defines the item, together with the item's name in that module. The result is empty if the path refers to
    /// another crate or to a module.
    fn resolve(&self, mut at: usize, path: &[String], hops: usize) -> Vec<(usize, String)> {
        let mut path = path;
        while let Some((first, rest)) = path.split_first() {
            at = match (first.as_str(), self.0[at].child(first)) {
                ("crate", _) => 0,
                ("self", _) => at,
                ("super", _) => self.0[at].parent,
                (_, Some(child)) if !rest.is_empty() => child,
                _ => break,
            };
            path = rest;
        }
        let Some((name, rest)) = path.split_first() else {
            return Vec::new();
        };
        let onwards = |path: &Path, next: &[String]| match hops {
            MAX_REEXPORT_DEPTH => Vec::new(),
            _ => self.resolve(at, &[path, next].concat(), hops + 1),
        };
        let module = &self.0[at];
        let Some(bindings) = module.names.get(name) else {
            return module.globs.iter().flat_map(|glob| onwards(glob, path)).collect();
        };
        let definers = bindings.iter().flat_map(|binding| match binding {
            Binding::Defined => vec![(at, name.clone())],
            Binding::Module(_) => Vec::new(),
            Binding::Import(path) => onwards(path, rest),
        });
        definers.collect()
    }
}

impl Module {
    /// Returns the index of the child module called `name`.
    fn child(&self, name: &str) -> Option<usize> {
        self.names.get(name)?.iter().find_map(|binding| match binding {
            Binding::Module(child) => Some(*child),
            _ => None,
        })
    }

    fn add_name(&mut self, name: String, binding: Binding) {
        self.names.entry(name).or_default().push(binding);
    }

    fn import(&mut self, imports: Vec<paths::Import>) {
        for import in imports {
            if import.name == "*" {
                self.globs.push(import.path);
            } else {
                self.add_name(import.name, Binding::Import(import.path));
            }
        }
    }
}

fn folder_of(file: &str) -> &str {
    file.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// Returns the value of the module's `#[path = "…"]` attribute.
fn path_attribute(module: &ItemMod) -> Option<String> {
    module.attrs.iter().find_map(|attribute| match &attribute.meta {
        Meta::NameValue(pair) if pair.path.is_ident("path") => match &pair.value {
            syn::Expr::Lit(syn::ExprLit {
                lit: Lit::Str(path), ..
            }) => Some(path.value()),
            _ => None,
        },
        _ => None,
    })
}

/// Returns the names that an item defines. A macro invocation is assumed to define every identifier in its arguments.
fn defined(item: &Item) -> Vec<String> {
    let name = match item {
        Item::Const(item) => &item.ident,
        Item::Enum(item) => &item.ident,
        Item::Fn(item) => &item.sig.ident,
        Item::Macro(item) => match &item.ident {
            Some(name) => name,
            None => return paths::identifiers(&item.mac.tokens),
        },
        Item::Static(item) => &item.ident,
        Item::Struct(item) => &item.ident,
        Item::Trait(item) => &item.ident,
        Item::Type(item) => &item.ident,
        Item::Union(item) => &item.ident,
        _ => return Vec::new(),
    };
    vec![name.to_string()]
}

pub fn attributes(item: &Item) -> &[syn::Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Macro(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Static(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Trait(item) => &item.attrs,
        Item::Type(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}
