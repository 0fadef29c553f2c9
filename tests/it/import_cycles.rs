//! Checks that the library's source files have no import cycles.
//!
//! A file depends on the file that *defines* each item that it imports, re-exports or names by a path. Test code and deprecated
//! aliases are ignored. Method calls are not resolved, because that needs type information.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use expect_test::expect;
use proc_macro2::{TokenStream, TokenTree};
use syn::{
    Attribute, Item, UseTree,
    visit::{self, Visit},
};

/// The segments of a Rust path. The crate root is the empty path.
type Segments = Vec<String>;

/// For each file, the files that it depends on and the names that it uses from them.
type Graph = BTreeMap<PathBuf, BTreeMap<PathBuf, BTreeSet<String>>>;

/// Longest chain of re-exports that is followed. Imports such as `use anyhow::anyhow` would otherwise resolve forever.
const MAX_DEPTH: usize = 8;

#[derive(Default)]
struct Module {
    file: PathBuf,
    children: Vec<syn::ItemMod>,
    definitions: BTreeSet<String>,
    /// The target of each imported name.
    imports: BTreeMap<String, Segments>,
    globs: Vec<Segments>,
    references: Vec<Segments>,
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
        self.references.push(path.segments.iter().map(|it| it.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    /// `pub(in path)` is not a dependency.
    fn visit_visibility(&mut self, _: &syn::Visibility) {}
}

fn is_ignored(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|it| {
        it.path().is_ident("deprecated")
            || it.path().is_ident("cfg")
                && it.parse_args::<syn::Ident>().is_ok_and(|it| it == "test")
    })
}

enum Target {
    Module(Segments),
    /// The defining file and the name of an item.
    Item(PathBuf, String),
}

struct Crate<'a> {
    src: &'a Path,
    modules: BTreeMap<Segments, Module>,
}

impl Crate<'_> {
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
    fn resolve(&self, scope: &[String], path: &[String], depth: usize) -> Option<Target> {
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
            _ if module.imports.get(name).is_some_and(|path| *path != [name]) => {
                self.resolve(scope, &module.imports[name], depth)
            }
            _ if module.definitions.contains(name) => {
                Some(Target::Item(module.file.clone(), name.to_owned()))
            }
            _ if is_child => Some(Target::Module(child)),
            _ => module.globs.iter().find_map(|glob| match self.resolve(scope, glob, depth)? {
                Target::Module(source) => self.lookup(&source, name, is_last, depth),
                Target::Item(..) => None,
            }),
        }
    }
}

fn dependencies(src: &Path) -> Graph {
    let mut library = Crate { src, modules: BTreeMap::new() };
    library.load_file(Vec::new(), Path::new("lib.rs"));
    let mut graph = Graph::new();
    for (scope, module) in &library.modules {
        let edges = graph.entry(module.file.clone()).or_default();
        for path in BTreeSet::from_iter(module.references.iter().chain(&module.globs)) {
            if let Some(Target::Item(file, name)) = library.resolve(scope, path, MAX_DEPTH)
                && file != module.file
            {
                edges.entry(file).or_default().insert(name);
            }
        }
    }
    graph
}

fn reachable<'a>(graph: &'a Graph, start: &'a PathBuf) -> BTreeSet<&'a PathBuf> {
    let (mut found, mut stack) = (BTreeSet::new(), vec![start]);
    while let Some(file) = stack.pop() {
        stack.extend(graph[file].keys().filter(|next| found.insert(*next)));
    }
    found
}

/// Returns one line for each dependency that is part of a cycle.
fn cycles(graph: &Graph) -> String {
    let closure: BTreeMap<_, _> = graph.keys().map(|it| (it, reachable(graph, it))).collect();
    let mut report = String::new();
    for (from, edges) in graph {
        for (to, names) in edges.iter().filter(|(to, _)| closure[to].contains(from)) {
            let names = Vec::from_iter(names.iter().cloned()).join(", ");
            report += &format!("{} -> {}: {names}\n", from.display(), to.display());
        }
    }
    report
}

#[test]
fn source_files_have_no_import_cycles() {
    let graph = dependencies(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let planner = &graph[Path::new("scheduler/planner.rs")];
    assert!(planner.contains_key(Path::new("scheduler/round.rs")), "a known import was missed");
    let report = cycles(&graph);
    assert!(
        report.is_empty(),
        "import cycles; move shared items to a file of their own:\n{report}"
    );
}

/// Returns the cycles of a crate in which `b/inner.rs` imports from `a.rs`, and `a.rs` contains `code`.
fn cycles_with(code: &str) -> String {
    let src = tempfile::tempdir().unwrap();
    fs::create_dir(src.path().join("b")).unwrap();
    for (file, text) in [
        ("lib.rs", "mod a; mod b; mod c;"),
        ("a.rs", &format!("pub struct A; {code}")),
        (
            "b/mod.rs",
            "pub mod inner; mod leaf; pub use self::{inner::{B as Alias, inner}, leaf::*};",
        ),
        ("b/inner.rs", "use super::super::a::A; pub struct B; pub fn inner() {} define!(Id);"),
        ("b/leaf.rs", "pub struct Leaf;"),
        ("c.rs", "pub struct C(crate::b::Alias);"),
    ] {
        fs::write(src.path().join(file), text).unwrap();
    }
    cycles(&dependencies(src.path()))
}

#[test]
fn planted_cycles_are_found() {
    for (code, name) in [
        ("use crate::b::{Leaf, inner::B};", "B"),
        ("use crate::b::Alias as _;", "B"),
        ("pub use crate::b::Alias;", "B"),
        ("use crate::b::*; fn f(_: Alias) {}", "B"),
        ("use crate::b::{self}; fn f() { b::inner() }", "inner"),
        ("fn f(_: Vec<super::b::inner::Id>) {}", "Id"),
        ("fn f() { assert!((crate::b::Alias::is_ok())) }", "B"),
        ("mod inline { fn f() { use crate::b::Alias; } }", "B"),
    ] {
        let expected = format!("a.rs -> b/inner.rs: {name}\nb/inner.rs -> a.rs: A\n");
        assert_eq!(cycles_with(code), expected, "{code}");
    }
    expect![[r#"
        a.rs -> c.rs: C
        b/inner.rs -> a.rs: A
        c.rs -> b/inner.rs: B
    "#]]
    .assert_eq(&cycles_with("use crate::c::C;"));
}

#[test]
fn facades_tests_aliases_and_text_are_not_cycles() {
    for code in [
        "use crate::b::Leaf;",
        "use anyhow::anyhow; use other::b::Alias;",
        "#[cfg(test)] mod tests { use crate::b::Alias; }",
        "impl A { #[cfg(test)] fn f(_: crate::b::Alias) {} }",
        "#[deprecated] pub type Old = crate::b::Alias;",
        "/** [`crate::b::Alias`] */ fn f() { println!(\"crate::b::Alias\") }",
    ] {
        assert_eq!(cycles_with(code), "", "{code}");
    }
}
