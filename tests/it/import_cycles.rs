//! Checks that the source files of each crate have no import cycles.
//!
//! A file depends on the file that *defines* each item that it imports, re-exports or names by a path. Test code is ignored.
//! Method calls are not resolved, because that needs type information.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use expect_test::expect;

use crate::module_tree::{CRATES, Crate, Target};

/// For each file, the files that it depends on and the names that it uses from them.
type Graph = BTreeMap<PathBuf, BTreeMap<PathBuf, BTreeSet<String>>>;

fn dependencies(src: &Path) -> Graph {
    let library = Crate::load(src);
    let mut graph = Graph::new();
    for (scope, module) in &library.modules {
        let edges = graph.entry(module.file.clone()).or_default();
        for path in BTreeSet::from_iter(module.references.iter().chain(&module.globs)) {
            if let Some(Target::Item(file, name)) = library.resolve(scope, path)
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
    let graphs = CRATES.map(|name| dependencies(&test_support::root().join("src").join(name)));
    let planner = &graphs[0][Path::new("scheduler/planner.rs")];
    assert!(planner.contains_key(Path::new("scheduler/round.rs")), "a known import was missed");
    let report: String = graphs.iter().map(cycles).collect();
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
fn facades_tests_and_text_are_not_cycles() {
    for code in [
        "use crate::b::Leaf;",
        "use anyhow::anyhow; use other::b::Alias;",
        "#[cfg(test)] mod tests { use crate::b::Alias; }",
        "impl A { #[cfg(test)] fn f(_: crate::b::Alias) {} }",
        "/** [`crate::b::Alias`] */ fn f() { println!(\"crate::b::Alias\") }",
    ] {
        assert_eq!(cycles_with(code), "", "{code}");
    }
}
