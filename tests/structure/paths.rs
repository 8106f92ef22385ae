//! Collects the Rust paths, such as `a::b::C`, that code refers to in `use` items, expressions, types and macro
//! arguments.

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, ItemMod, ItemUse, Macro, Meta, UseTree, Visibility};

/// The segments of a Rust path.
pub type Path = Vec<String>;

/// One name that a `use` item brings into scope.
pub struct Import {
    /// The imported name, or `*` for a glob import.
    pub name: String,
    pub path: Path,
}

/// Returns the Rust paths, such as `a::b::C`, that `item` refers to. Skips nested modules, re-exports and glob imports.
pub fn named_by(item: &Item) -> Vec<Path> {
    let mut names = Names::default();
    names.visit_item(item);
    names.0
}

pub fn imports(item: &ItemUse) -> Vec<Import> {
    let mut imports = Vec::new();
    // Skip imports that start with `::`, because they always refer to another crate.
    if item.leading_colon.is_none() {
        flatten(&item.tree, &mut Vec::new(), &mut imports);
    }
    imports
}

/// Returns whether the attributes mark an item as test-only.
pub fn is_for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| match &attribute.meta {
        Meta::List(list) if list.path.is_ident("cfg") => {
            let identifiers = identifiers(&list.tokens);
            identifiers.iter().any(|ident| ident == "test") && identifiers.iter().all(|ident| ident != "not")
        }
        meta => meta.path().is_ident("test"),
    })
}

/// Returns all identifiers in a token stream, including those in nested groups.
pub fn identifiers(tokens: &TokenStream) -> Vec<String> {
    let ident = |token| match token {
        TokenTree::Ident(ident) => vec![ident.to_string()],
        TokenTree::Group(group) => identifiers(&group.stream()),
        TokenTree::Punct(_) | TokenTree::Literal(_) => Vec::new(),
    };
    tokens.clone().into_iter().flat_map(ident).collect()
}

fn flatten(tree: &UseTree, prefix: &mut Path, imports: &mut Vec<Import>) {
    let mut import = |name: String, last: String| {
        let mut path = prefix.clone();
        // `a::{self}` imports `a` itself.
        if last != "self" || path.is_empty() {
            path.push(last);
        }
        let name = if name == "self" {
            path.last().cloned().unwrap_or_default()
        } else {
            name
        };
        imports.push(Import { name, path });
    };
    match tree {
        UseTree::Path(path) => {
            prefix.push(path.ident.to_string());
            flatten(&path.tree, prefix, imports);
            prefix.pop();
        }
        UseTree::Name(name) => import(name.ident.to_string(), name.ident.to_string()),
        UseTree::Rename(name) => import(name.rename.to_string(), name.ident.to_string()),
        UseTree::Glob(_) => imports.push(Import {
            name: "*".into(),
            path: prefix.clone(),
        }),
        UseTree::Group(group) => {
            for tree in &group.items {
                flatten(tree, prefix, imports);
            }
        }
    }
}

#[derive(Default)]
struct Names(Vec<Path>);

impl<'ast> Visit<'ast> for Names {
    fn visit_item_mod(&mut self, _: &'ast ItemMod) {}

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        // Skip re-exports (`pub use`). If the module's own code also uses the re-exported name, `visit_path` records
        // that use.
        if !matches!(item.vis, Visibility::Inherited) {
            return;
        }
        // Record the path of each import, except for glob imports. A name from a glob import is recorded later, when
        // `visit_path` finds it in the code.
        self.0.extend(
            imports(item)
                .into_iter()
                .filter(|import| import.name != "*")
                .map(|import| import.path),
        );
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if path.leading_colon.is_none() {
            self.0.push(
                path.segments
                    .iter()
                    .map(|segment| segment.ident.to_string())
                    .collect(),
            );
        }
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, called: &'ast Macro) {
        self.visit_path(&called.path);
        self.scan(&called.tokens);
    }
}

impl Names {
    /// Collects the Rust paths, such as `a::b::C`, in the unparsed arguments of a macro call.
    fn scan(&mut self, tokens: &TokenStream) {
        let mut path = Path::new();
        let mut colons = 0;
        for token in tokens.clone() {
            match token {
                TokenTree::Ident(ident) => {
                    if colons != 2 {
                        self.0.push(std::mem::take(&mut path));
                    }
                    path.push(ident.to_string());
                    colons = 0;
                }
                TokenTree::Punct(mark) if mark.as_char() == ':' => colons += 1,
                other => {
                    self.0.push(std::mem::take(&mut path));
                    colons = 0;
                    if let TokenTree::Group(group) = other {
                        self.scan(&group.stream());
                    }
                }
            }
        }
        self.0.push(path);
    }
}
