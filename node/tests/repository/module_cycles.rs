//! Checks that the modules of a crate do not import each other in a cycle, and that the layers of
//! `cluster` import only the layers below them.
//!
//! The checks compare sibling modules at every level of the module tree. A module depends on a
//! sibling if the module, or any module below it, names an item that is defined in or below the
//! sibling. Re-exports are followed to the definition. An item of another crate belongs to the
//! module that re-exports it. Test code is ignored, and so are dependencies between a module and
//! its own ancestors.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use syn::{Item, UseTree, visit::Visit};

/// The top-level modules of `cluster`, by layer from the top down. The modules of one layer may
/// import each other. `simulation` holds the hooks for tests in other crates.
const CLUSTER_LAYERS: &[&[&str]] = &[
    &["node", "simulation"],
    &["control"],
    &["recovery"],
    &["messaging"],
    &["replication"],
    &["component", "config", "health", "process", "rpc", "runtime", "telemetry"],
];

/// A path as a list of segments. The path of the crate root is empty.
type Segments = Vec<String>;

/// The modules of one crate, by path.
type Modules = BTreeMap<Segments, Module>;

#[derive(Default)]
struct Module {
    /// The paths that the module's `use` declarations import, by local name.
    imports: BTreeMap<String, Segments>,
    /// Every qualified path in the module, including the imports.
    paths: Vec<Segments>,
}

impl Module {
    fn add_imports(&mut self, mut prefix: Segments, tree: &UseTree) {
        let (name, alias) = match tree {
            UseTree::Path(path) => {
                prefix.push(path.ident.to_string());
                return self.add_imports(prefix, &path.tree);
            }
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_imports(prefix.clone(), tree));
            }
            UseTree::Glob(_) => return self.paths.push(prefix),
            UseTree::Name(name) => (&name.ident, None),
            UseTree::Rename(rename) => (&rename.ident, Some(rename.rename.to_string())),
        };
        if name != "self" {
            prefix.push(name.to_string());
        }
        self.imports
            .insert(alias.unwrap_or_else(|| prefix.last().unwrap().clone()), prefix.clone());
        self.paths.push(prefix);
    }
}

impl Visit<'_> for Module {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_imports(Vec::new(), &item.tree);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        if path.segments.len() > 1 {
            self.paths.push(path.segments.iter().map(|part| part.ident.to_string()).collect());
        }
        syn::visit::visit_path(self, path);
    }
}

/// Returns `true` if the item has a `cfg` attribute that limits it to tests or fuzzing.
fn is_test_only(item: &Item) -> bool {
    let attributes = match item {
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => return false,
    };
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    let mut conditions = lists.filter(|list| list.path.is_ident("cfg"));
    conditions.any(|list| {
        let condition = list.tokens.to_string().replace(' ', "");
        condition == "test" || condition.starts_with("any(test,")
    })
}

fn parse(file: &Path) -> Vec<Item> {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    syn::parse_file(&text).unwrap().items
}

/// Adds the module at `path` and all modules below it. `src` is the crate's source folder.
fn load(modules: &mut Modules, src: &Path, path: Segments, items: &[Item]) {
    let mut module = Module::default();
    for item in items.iter().filter(|item| !is_test_only(item)) {
        let Item::Mod(child) = item else {
            module.visit_item(item);
            continue;
        };
        let path = [path.as_slice(), &[child.ident.to_string()]].concat();
        if let Some((_, items)) = &child.content {
            load(modules, src, path, items);
        } else {
            let folder = src.join(path.join("/"));
            let file = folder.with_extension("rs");
            let items = parse(&if file.exists() { file } else { folder.join("mod.rs") });
            load(modules, src, path, &items);
        }
    }
    modules.insert(path, module);
}

/// Returns the module that defines the item which `path` names in the module `from`. For an item of
/// another crate, returns the module that imports it from that crate.
fn resolve(modules: &Modules, from: &Segments, path: &[String], depth: usize) -> Segments {
    /// Recursion limit for imports that refer to themselves, such as `use bytes::bytes`.
    const MAX_DEPTH: usize = 8;
    let mut current = from.clone();
    for (index, segment) in path.iter().enumerate() {
        let child = [current.as_slice(), std::slice::from_ref(segment)].concat();
        match segment.as_str() {
            "crate" => current.clear(),
            "self" => {}
            "super" => drop(current.pop()),
            _ if modules.contains_key(&child) => current = child,
            _ => {
                return match modules[&current].imports.get(segment) {
                    Some(import) if depth < MAX_DEPTH => {
                        let path = [import, &path[index + 1..]].concat();
                        resolve(modules, &current, &path, depth + 1)
                    }
                    _ => current,
                };
            }
        }
    }
    current
}

/// Returns every dependency between sibling modules, as the paths of the importing module and the
/// imported module.
fn dependencies(modules: &Modules) -> BTreeSet<(String, String)> {
    let mut edges = BTreeSet::new();
    for (from, module) in modules {
        for path in &module.paths {
            let to = resolve(modules, from, path, 0);
            if let Some(fork) = from.iter().zip(&to).position(|(a, b)| a != b) {
                edges.insert((from[..=fork].join("::"), to[..=fork].join("::")));
            }
        }
    }
    edges
}

/// Returns every dependency between sibling modules that is part of a cycle.
fn cyclic_dependencies(modules: &Modules) -> Vec<String> {
    let edges = dependencies(modules);
    let reaches = |start: &String, goal: &String| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
        while let Some(module) = pending.pop() {
            let targets = edges.iter().filter(|(from, _)| from == module).map(|(_, to)| to);
            pending.extend(targets.filter(|to| seen.insert(*to)));
        }
        seen.contains(goal)
    };
    let cyclic = edges.iter().filter(|(from, to)| reaches(to, from));
    cyclic.map(|(from, to)| format!("{from} -> {to}")).collect()
}

/// Returns a description of each top-level module that is in no layer or imports a higher layer.
fn layer_violations(modules: &Modules, layers: &[&[&str]]) -> Vec<String> {
    let depth = |module: &str| layers.iter().position(|layer| layer.contains(&module));
    let unlisted = modules.keys().filter(|path| path.len() == 1 && depth(&path[0]).is_none());
    let mut found: Vec<_> = unlisted.map(|path| format!("{} is in no layer", path[0])).collect();
    for (from, to) in dependencies(modules) {
        if depth(&from).zip(depth(&to)).is_some_and(|(from, to)| to < from) {
            found.push(format!("{from} must not import {to}"));
        }
    }
    found
}

/// Returns the modules of a crate whose modules are all inline in `source`.
fn load_source(source: &str) -> Modules {
    let mut modules = Modules::new();
    load(&mut modules, Path::new(""), Vec::new(), &syn::parse_file(source).unwrap().items);
    modules
}

#[test]
fn cluster_modules_import_only_lower_layers() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/src");
    let mut modules = Modules::new();
    load(&mut modules, &src, Vec::new(), &parse(&src.join("lib.rs")));
    for name in CLUSTER_LAYERS.concat() {
        assert!(modules.contains_key(&vec![name.to_owned()]), "the module {name} does not exist");
    }
    assert_eq!(layer_violations(&modules, CLUSTER_LAYERS), Vec::<String>::new());
}

#[test]
fn layer_check_reports_upward_imports_and_unlisted_modules() {
    let check = |source: &str| layer_violations(&load_source(source), &[&["top"], &["a", "b"]]);
    let valid = "mod top { use crate::a::A; } mod a { use crate::b::B; } mod b {}";
    assert_eq!(check(valid), Vec::<String>::new());
    let upward = "mod top { mod x {} } mod a { mod y { use crate::top::x::X; } }";
    assert_eq!(check(upward), ["a must not import top"]);
    let reexported = "pub use top::T; mod top {} mod b { use crate::T; }";
    assert_eq!(check(reexported), ["b must not import top"]);
    assert_eq!(check("mod top {} mod extra {}"), ["extra is in no layer"]);
}

#[test]
#[ignore = "slow"]
fn modules_have_no_import_cycles() {
    let metadata = crate::layers::metadata();
    let packages = metadata["packages"].as_array().unwrap();
    let targets = packages.iter().flat_map(|package| package["targets"].as_array().unwrap());
    let mut found = Vec::new();
    let mut module_count = 0;
    for target in targets.filter(|target| target["kind"][0] == "lib" || target["kind"][0] == "bin")
    {
        let root = Path::new(target["src_path"].as_str().unwrap());
        let mut modules = Modules::new();
        load(&mut modules, root.parent().unwrap(), Vec::new(), &parse(root));
        module_count += modules.len();
        let edges = cyclic_dependencies(&modules).into_iter();
        found.extend(edges.map(|edge| format!("{}: {edge}", target["name"].as_str().unwrap())));
    }
    assert!(module_count > 500, "only {module_count} modules were checked");
    assert!(found.is_empty(), "these imports form cycles:\n{}", found.join("\n"));
}

#[test]
fn cycles_are_detected_at_every_level() {
    let check = |source: &str| cyclic_dependencies(&load_source(source));
    let direct = "mod a { use crate::b::B; } mod b { fn f() { super::a::g() } }";
    assert_eq!(check(direct), ["a -> b", "b -> a"]);
    let reexported = "pub use a::A; mod a { mod x { use crate::b; } } mod b { use crate::A; }";
    assert_eq!(check(reexported), ["a -> b", "b -> a"]);
    let nested = "mod m { mod a { use super::{b::B}; } mod b { use crate::m::a::*; } }";
    assert_eq!(check(nested), ["m::a -> m::b", "m::b -> m::a"]);
    let external = "mod a { use crate::b::Vec; } mod b { pub use std::vec::Vec; use crate::a; }";
    assert_eq!(check(external), ["a -> b", "b -> a"]);
    let shared = "mod a { use std::vec::Vec; } mod b { pub use std::vec::Vec; use crate::a; }";
    assert_eq!(check(shared), Vec::<String>::new());
    let test_only = "mod a { use crate::b::B; } mod b { #[cfg(test)] mod t { use crate::a; } }";
    assert_eq!(check(test_only), Vec::<String>::new());
}
