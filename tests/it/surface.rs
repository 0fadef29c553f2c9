//! Lists the public API of the `drigs` crate, so that nothing becomes public by accident. After an intended change, update
//! `surface.txt` with `UPDATE_EXPECT=1`.
//!
//! The list has every path. For the documented types it also has the fields, variants and methods, except those from macros.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use expect_test::expect_file;
use syn::{Attribute, ImplItem, Item, TraitItem, Type, Visibility};

use crate::module_tree::{CRATES, Crate, Segments, Target, imports, segments};

/// An internal crate, and the visible members of each type, by the type's file and name.
struct Inner {
    modules: Crate,
    members: BTreeMap<(PathBuf, String), BTreeSet<String>>,
}

impl Inner {
    fn load(src: &Path) -> Self {
        let (modules, mut members) = (Crate::load(src), BTreeMap::<_, BTreeSet<_>>::new());
        for (scope, module) in &modules.modules {
            for (owner, names) in module.items.iter().filter_map(members_in) {
                if let Some(Target::Item(file, name)) = modules.resolve(scope, &owner) {
                    members.entry((file, name)).or_default().extend(names);
                }
            }
        }
        Inner { modules, members }
    }
}

/// Returns the path of the type to which `item` gives members, and the names of the visible ones.
fn members_in(item: &Item) -> Option<(Segments, Vec<String>)> {
    let shown = |visibility: &Visibility, attributes: &[Attribute], name: &syn::Ident| {
        (is_public(visibility) && !is_hidden(attributes)).then(|| name.to_string())
    };
    let (owner, names): (_, Vec<_>) = match item {
        Item::Struct(it) => {
            let fields = it.fields.iter();
            (&it.ident, fields.map(|it| shown(&it.vis, &it.attrs, it.ident.as_ref()?)).collect())
        }
        Item::Enum(owner) => {
            let variants = owner.variants.iter();
            (&owner.ident, variants.map(|it| shown(&owner.vis, &it.attrs, &it.ident)).collect())
        }
        Item::Trait(owner) => {
            let method = |item: &TraitItem| match item {
                TraitItem::Fn(it) => shown(&owner.vis, &it.attrs, &it.sig.ident),
                _ => None,
            };
            (&owner.ident, owner.items.iter().map(method).collect())
        }
        Item::Impl(block) if block.trait_.is_none() => {
            let Type::Path(owner) = &*block.self_ty else { return None };
            let member = |item: &ImplItem| match item {
                ImplItem::Fn(it) => shown(&it.vis, &it.attrs, &it.sig.ident),
                ImplItem::Const(it) => shown(&it.vis, &it.attrs, &it.ident),
                _ => None,
            };
            return Some((segments(&owner.path), block.items.iter().filter_map(member).collect()));
        }
        _ => return None,
    };
    Some((vec![owner.to_string()], names.into_iter().flatten().collect()))
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn is_hidden(attributes: &[Attribute]) -> bool {
    let is_hidden = |it: &Attribute| it.parse_args::<syn::Ident>().is_ok_and(|it| it == "hidden");
    attributes.iter().any(|it| it.path().is_ident("doc") && is_hidden(it))
}

struct Surface {
    crates: BTreeMap<String, Inner>,
    lines: BTreeSet<String>,
}

impl Surface {
    fn add_file(&mut self, file: &Path, module: &str, hidden: bool) {
        let syntax = syn::parse_file(&fs::read_to_string(file).unwrap()).unwrap();
        self.add_items(&syntax.items, file.parent().unwrap(), module, hidden);
    }

    fn add_items(&mut self, items: &[Item], dir: &Path, module: &str, hidden: bool) {
        for item in items {
            match item {
                Item::Mod(it) if is_public(&it.vis) && it.ident != "fuzz" => {
                    let (path, hidden) =
                        (format!("{module}::{}", it.ident), hidden || is_hidden(&it.attrs));
                    self.add(module, &it.ident.to_string(), hidden, &[]);
                    match &it.content {
                        Some((_, items)) => self.add_items(items, dir, &path, hidden),
                        None => self.add_file(&dir.join(format!("{}.rs", it.ident)), &path, hidden),
                    }
                }
                Item::Use(it) if is_public(&it.vis) => {
                    for (name, target) in imports(it) {
                        assert_ne!(name, "*", "{module} re-exports a glob; list the names");
                        if !target.iter().any(|it| it == "exports") {
                            self.add(module, &name, hidden, &target);
                        }
                    }
                }
                Item::Macro(it) if it.mac.path.is_ident("deprecated_aliases") => {
                    let aliases = it.mac.tokens.to_string();
                    for alias in aliases.split(',').filter_map(|it| it.split_whitespace().last()) {
                        self.add(module, alias, true, &[]);
                    }
                }
                Item::Fn(syn::ItemFn { vis, sig: syn::Signature { ident, .. }, .. })
                | Item::Const(syn::ItemConst { vis, ident, .. })
                | Item::Enum(syn::ItemEnum { vis, ident, .. })
                | Item::Static(syn::ItemStatic { vis, ident, .. })
                | Item::Struct(syn::ItemStruct { vis, ident, .. })
                | Item::Trait(syn::ItemTrait { vis, ident, .. })
                | Item::Type(syn::ItemType { vis, ident, .. })
                    if is_public(vis) =>
                {
                    self.add(module, &ident.to_string(), hidden, &[]);
                }
                _ => {}
            }
        }
    }

    /// Adds one path. `target` is what it re-exports, if anything.
    fn add(&mut self, module: &str, name: &str, hidden: bool, target: &[String]) {
        let mut line = format!("{module}::{name}{}", if hidden { " (hidden)" } else { "" });
        if let Some(inner) = target.first().and_then(|it| self.crates.get(it)) {
            match inner.modules.resolve(&[], &target[1..]) {
                Some(Target::Module(_)) => panic!("{line} is a whole module; list the names in it"),
                Some(Target::Item(file, name)) if !hidden => {
                    let members = inner.members.get(&(file, name)).into_iter().flatten();
                    line.extend(members.map(|member| format!(" .{member}")));
                }
                // Hidden, or defined in a lower crate.
                _ => {}
            }
        }
        self.lines.insert(line + "\n");
    }
}

#[test]
fn the_public_api_is_the_recorded_one() {
    let src = test_support::root().join("src");
    let crates = CRATES.map(|name| (format!("drigs_{name}"), Inner::load(&src.join(name))));
    let mut surface = Surface { crates: crates.into(), lines: BTreeSet::new() };
    surface.add_file(&src.join("lib.rs"), "drigs", false);
    surface.add_file(&src.join("exports/mod.rs"), "drigs", false);
    expect_file![test_support::root().join("tests/it/surface.txt")]
        .assert_eq(&String::from_iter(surface.lines));
}
