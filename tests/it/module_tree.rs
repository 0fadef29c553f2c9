//! Parses a crate's modules, and resolves paths to the files that define their items. Test code is ignored.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use proc_macro2::{TokenStream, TokenTree};
use syn::{
    Attribute, Item, UseTree,
    visit::{self, Visit},
};

/// The directories of the internal crates, below `src`.
pub const CRATES: [&str; 6] = ["core", "client", "controller", "worker", "cli", "machine"];

/// The segments of a Rust path. The crate root is the empty path.
pub type Segments = Vec<String>;

/// Longest chain of re-exports that is followed. Imports such as `use anyhow::anyhow` would otherwise resolve forever.
const MAX_DEPTH: usize = 8;

#[derive(Default)]
pub struct Module {
    pub file: PathBuf,
    children: Vec<syn::ItemMod>,
    definitions: BTreeSet<String>,
    /// The target of each imported name.
    pub imports: BTreeMap<String, Segments>,
    pub globs: Vec<Segments>,
    pub references: Vec<Segments>,
}

impl Module {
    fn add_use(&mut self, mut path: Segments, tree: &UseTree) {
        let (ident, alias) = match tree {
            UseTree::Path(it) => {
                path.push(it.ident.to_string());
                return self.add_use(path, &it.tree);
            }
            UseTree::Group(it) => {
                return it.items.iter().for_each(|tree| self.add_use(path.clone(), tree));
            }
            UseTree::Glob(_) => return self.globs.push(path),
            UseTree::Name(it) => (&it.ident, &it.ident),
            UseTree::Rename(it) => (&it.ident, &it.rename),
        };
        let name = if alias == "self" { path[path.len() - 1].clone() } else { alias.to_string() };
        path.push(ident.to_string());
        self.imports.insert(name, path.clone());
        self.references.push(path);
    }

    /// Collects the `a::b` paths in the arguments of a macro, which `syn` does not parse.
    fn add_tokens(&mut self, tokens: TokenStream) {
        let mut paths: Vec<Segments> = Vec::new();
        let mut colons = 0;
        for token in tokens {
            match (&token, paths.last_mut()) {
                (TokenTree::Ident(name), Some(path)) if colons == 2 => path.push(name.to_string()),
                (TokenTree::Ident(name), _) => paths.push(vec![name.to_string()]),
                (TokenTree::Group(group), _) => self.add_tokens(group.stream()),
                _ => {}
            }
            let is_colon = matches!(token, TokenTree::Punct(it) if it.as_char() == ':');
            colons = if is_colon { colons + 1 } else { 0 };
        }
        self.references.extend(paths.into_iter().filter(|path| path.len() > 1));
    }
}

impl Visit<'_> for Module {
    fn visit_item(&mut self, item: &Item) {
        let (attributes, name) = match item {
            Item::Const(it) => (&it.attrs, Some(&it.ident)),
            Item::Enum(it) => (&it.attrs, Some(&it.ident)),
            Item::Fn(it) => (&it.attrs, Some(&it.sig.ident)),
            Item::Macro(it) => (&it.attrs, it.ident.as_ref()),
            Item::Static(it) => (&it.attrs, Some(&it.ident)),
            Item::Struct(it) => (&it.attrs, Some(&it.ident)),
            Item::Trait(it) => (&it.attrs, Some(&it.ident)),
            Item::Type(it) => (&it.attrs, Some(&it.ident)),
            Item::Impl(it) => (&it.attrs, None),
            Item::Mod(it) => (&it.attrs, None),
            Item::Use(it) => (&it.attrs, None),
            _ => return visit::visit_item(self, item),
        };
        if !is_ignored(attributes) {
            self.definitions.extend(name.map(ToString::to_string));
            visit::visit_item(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, method: &syn::ImplItemFn) {
        if !is_ignored(&method.attrs) {
            visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_item_mod(&mut self, child: &syn::ItemMod) {
        self.children.push(child.clone());
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_use(Vec::new(), &item.tree);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.add_tokens(call.tokens.clone());
        self.visit_path(&call.path);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.references.push(segments(path));
        visit::visit_path(self, path);
    }

    /// `pub(in path)` is not a dependency.
    fn visit_visibility(&mut self, _: &syn::Visibility) {}
}

fn is_ignored(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|it| {
        it.path().is_ident("cfg")
            && it.meta.require_list().is_ok_and(|it| it.tokens.to_string().contains("test"))
    })
}

pub enum Target {
    Module(Segments),
    /// The defining file and the name of an item.
    Item(PathBuf, String),
}

pub struct Crate {
    src: PathBuf,
    pub modules: BTreeMap<Segments, Module>,
}

impl Crate {
    /// Loads the crate whose root is `src/lib.rs`, where `src` is a directory.
    pub fn load(src: &Path) -> Self {
        let mut library = Crate { src: src.to_owned(), modules: BTreeMap::new() };
        library.load_file(Vec::new(), Path::new("lib.rs"));
        library
    }

    fn load_file(&mut self, path: Segments, file: &Path) {
        let text = fs::read_to_string(self.src.join(file));
        let text = text.unwrap_or_else(|error| panic!("cannot read {file:?}: {error}"));
        let syntax = syn::parse_file(&text).unwrap_or_else(|error| panic!("{file:?}: {error}"));
        self.load_items(path, file, &syntax.items);
    }

    fn load_items(&mut self, path: Segments, file: &Path, items: &[Item]) {
        let mut module = Module { file: file.to_owned(), ..Module::default() };
        items.iter().for_each(|item| module.visit_item(item));
        for child in module.children.drain(..) {
            let path = [&path[..], &[child.ident.to_string()]].concat();
            let dir: PathBuf = path.iter().collect();
            let flat = dir.with_extension("rs");
            match child.content {
                Some((_, items)) => self.load_items(path, file, &items),
                None if self.src.join(&flat).exists() => self.load_file(path, &flat),
                None => self.load_file(path, &dir.join("mod.rs")),
            }
        }
        self.modules.insert(path, module);
    }

    /// Resolves `path` as written in the module `scope`. Returns `None` for local variables and other crates.
    pub fn resolve(&self, scope: &[String], path: &[String]) -> Option<Target> {
        self.follow(scope, path, MAX_DEPTH)
    }

    fn follow(&self, scope: &[String], path: &[String], depth: usize) -> Option<Target> {
        let mut scope = scope.to_vec();
        for (index, name) in path.iter().enumerate() {
            let module = &self.modules[&scope];
            match self.lookup(&scope, name, index + 1 == path.len(), depth) {
                Some(Target::Module(inner)) => scope = inner,
                // The crate compiles, so a name that a module neither declares nor imports was defined there by a macro.
                None if index > 0 && !module.imports.contains_key(name) => {
                    return Some(Target::Item(module.file.clone(), name.clone()));
                }
                target => return target,
            }
        }
        Some(Target::Module(scope))
    }

    fn lookup(&self, scope: &[String], name: &str, is_last: bool, depth: usize) -> Option<Target> {
        let (module, depth) = (&self.modules[scope], depth.checked_sub(1)?);
        let child = [scope, &[name.to_owned()]].concat();
        let is_child = self.modules.contains_key(&child);
        match name {
            "crate" => Some(Target::Module(Vec::new())),
            "self" => Some(Target::Module(scope.to_vec())),
            "super" => Some(Target::Module(scope.split_last()?.1.to_vec())),
            // A module and a function may have the same name. Only the module can be followed by `::`.
            _ if is_child && !is_last => Some(Target::Module(child)),
            _ if is_last && module.definitions.contains(name) => {
                Some(Target::Item(module.file.clone(), name.to_owned()))
            }
            _ if module.imports.get(name).is_some_and(|path| *path != [name]) => {
                self.follow(scope, &module.imports[name], depth)
            }
            _ if module.definitions.contains(name) => {
                Some(Target::Item(module.file.clone(), name.to_owned()))
            }
            _ if is_child => Some(Target::Module(child)),
            _ => module.globs.iter().find_map(|glob| match self.follow(scope, glob, depth)? {
                Target::Module(source) => self.lookup(&source, name, is_last, depth),
                Target::Item(..) => None,
            }),
        }
    }
}

/// Returns the segments of `path`.
fn segments(path: &syn::Path) -> Segments {
    path.segments.iter().map(|it| it.ident.to_string()).collect()
}
