//! The import graph of a crate, read from its `use` declarations and paths.

use std::collections::{BTreeMap, BTreeSet};

use syn::visit::{self, Visit};
use syn::{Attribute, Item, ItemMod, ItemUse, Path, UseTree, Visibility};

/// The names from the crate's root down to a module, or to an item in one.
pub(crate) type Names = Vec<String>;

/// Which module needs which, each with an example.
pub(crate) type Needs = BTreeMap<(Names, Names), String>;

/// One module's file, and every path that it mentions, from the crate's root.
struct Module {
    mentions: BTreeSet<Names>,
    /// Its re-exports: the local name and the source path.
    exports: BTreeMap<String, Names>,
}

/// The modules of a crate and their references to each other.
pub(crate) struct Imports {
    modules: BTreeMap<Names, Module>,
}

impl Imports {
    /// Reads source files: for each, its path under `src` and its text. Without a `lib.rs`,
    /// `main.rs` is the crate's root.
    pub(crate) fn read<'a>(files: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut files: BTreeMap<Names, &str> =
            files.map(|(path, text)| (module_of(path), text)).collect();
        if !files.contains_key(&Names::new())
            && let Some(root) = files.remove(&module_of("main.rs"))
        {
            files.insert(Names::new(), root);
        }
        let known: BTreeSet<Names> = files.keys().cloned().collect();
        let read = |(name, text): (&Names, &&str)| {
            let mut reader = Reader::new(&known, name);
            reader.visit_file(&syn::parse_file(text).expect("Rust"));
            (name.clone(), reader.module)
        };
        Self { modules: files.iter().map(read).collect() }
    }

    /// The module that defines what a path leads to, through every re-export.
    fn definition(&self, path: &[String]) -> Option<Names> {
        let mut path = path.to_vec();
        // A re-export of a re-export ends somewhere; a cycle of them would not compile.
        for _ in 0..8 {
            let depth = (0..=path.len()).rev().find(|&n| self.modules.contains_key(&path[..n]))?;
            let module = &self.modules[&path[..depth]];
            match path.get(depth).and_then(|name| module.exports.get(name)) {
                Some(source) => path = source.iter().chain(&path[depth + 1..]).cloned().collect(),
                None => return Some(path[..depth].to_vec()),
            }
        }
        None
    }

    /// The dependencies between sibling modules, each with an example. Imports between a module and
    /// its descendants do not count.
    pub(crate) fn between_siblings(&self) -> Needs {
        let mut found = Needs::new();
        for ((name, definition), example) in self.between_files() {
            let shared = name.iter().zip(&definition).take_while(|(a, b)| a == b).count();
            let pair = (name[..=shared].to_vec(), definition[..=shared].to_vec());
            found.entry(pair).or_insert(example);
        }
        found
    }

    /// The dependencies between files, except between a module and its descendants.
    fn between_files(&self) -> Needs {
        let mut found = Needs::new();
        for (name, module) in &self.modules {
            for definition in module.mentions.iter().filter_map(|path| self.definition(path)) {
                if !name.starts_with(&definition) && !definition.starts_with(name) {
                    let example = format!("{} needs {}", name.join("::"), definition.join("::"));
                    found.insert((name.clone(), definition), example);
                }
            }
        }
        found
    }

    /// The first cycle among sibling modules, as one example import per edge.
    pub(crate) fn cycle(&self) -> Option<Vec<String>> {
        first_cycle(&self.between_siblings())
    }

    /// The first cycle of files that passes through none of these modules.
    pub(crate) fn cycle_of_files(&self, except: &[&str]) -> Option<Vec<String>> {
        let mut needs = self.between_files();
        needs.retain(|(_, to), _| !except.contains(&to.join("::").as_str()));
        first_cycle(&needs)
    }
}

fn first_cycle(needs: &Needs) -> Option<Vec<String>> {
    let modules: BTreeSet<&Names> = needs.keys().map(|(from, _)| from).collect();
    modules.into_iter().find_map(|start| shortest_cycle(needs, start))
}

/// The shortest cycle through a module.
fn shortest_cycle(needs: &Needs, start: &Names) -> Option<Vec<String>> {
    let mut paths: Vec<(&Names, Vec<String>)> = vec![(start, Vec::new())];
    let mut seen = BTreeSet::new();
    let mut next = 0;
    while next < paths.len() {
        let (at, steps) = paths[next].clone();
        next += 1;
        for ((from, to), example) in needs {
            if from != at {
                continue;
            }
            let steps: Vec<String> = steps.iter().chain([example]).cloned().collect();
            if to == start {
                return Some(steps);
            }
            if seen.insert(to) {
                paths.push((to, steps));
            }
        }
    }
    None
}

fn module_of(file: &str) -> Names {
    let mut names: Names = file.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
    if names.last().is_some_and(|last| last == "lib") {
        names.pop();
    }
    names
}

pub(crate) fn for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg")
            && attribute.parse_args::<Path>().is_ok_and(|when| when.is_ident("test"))
    })
}

struct Reader<'a> {
    known: &'a BTreeSet<Names>,
    /// The module that is being read, with those written inside the file.
    at: Names,
    file: &'a Names,
    module: Module,
}

impl<'a> Reader<'a> {
    fn new(known: &'a BTreeSet<Names>, file: &'a Names) -> Self {
        let module = Module { mentions: BTreeSet::new(), exports: BTreeMap::new() };
        Self { known, at: file.clone(), file, module }
    }

    /// A path as seen from the crate's root, if it leads into the crate.
    fn absolute(&self, path: &[String]) -> Option<Names> {
        let mut base = self.at.clone();
        let mut rest = path;
        match path.first()?.as_str() {
            "crate" => (base, rest) = (Vec::new(), &path[1..]),
            "self" => rest = &path[1..],
            "super" => {
                while rest.first().is_some_and(|name| name == "super") {
                    base.pop();
                    rest = &rest[1..];
                }
            }
            child => {
                base.push(child.to_owned());
                if !self.known.contains(&base) {
                    return None;
                }
                base.pop();
            }
        }
        base.extend(rest.iter().cloned());
        Some(base)
    }

    fn import(&mut self, tree: &UseTree, before: &[String], public: bool) {
        let with = |name: &syn::Ident| [before, &[name.to_string()]].concat();
        let (path, name) = match tree {
            UseTree::Path(part) => return self.import(&part.tree, &with(&part.ident), public),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.import(tree, before, public));
            }
            UseTree::Glob(_) => (before.to_vec(), None),
            UseTree::Name(part) if part.ident == "self" => {
                (before.to_vec(), before.last().cloned())
            }
            UseTree::Name(part) => (with(&part.ident), Some(part.ident.to_string())),
            UseTree::Rename(part) => (with(&part.ident), Some(part.rename.to_string())),
        };
        let Some(path) = self.absolute(&path) else { return };
        match name {
            // A re-export is not a dependency.
            Some(name) if public && self.at == *self.file => {
                self.module.exports.insert(name, path);
            }
            _ => {
                self.module.mentions.insert(path);
            }
        }
    }
}

impl<'ast> Visit<'ast> for Reader<'_> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "syn may add kinds of items")]
    fn visit_item(&mut self, item: &'ast Item) {
        let attributes = match item {
            Item::Mod(item) => &item.attrs,
            Item::Use(item) => &item.attrs,
            Item::Fn(item) => &item.attrs,
            Item::Impl(item) => &item.attrs,
            _ => return visit::visit_item(self, item),
        };
        if !for_tests(attributes) {
            visit::visit_item(self, item);
        }
    }

    fn visit_item_mod(&mut self, item: &'ast ItemMod) {
        self.at.push(item.ident.to_string());
        visit::visit_item_mod(self, item);
        self.at.pop();
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        self.import(&item.tree, &[], !matches!(item.vis, Visibility::Inherited));
    }

    fn visit_path(&mut self, path: &'ast Path) {
        let names: Names = path.segments.iter().map(|part| part.ident.to_string()).collect();
        if names.len() > 1 && path.leading_colon.is_none() {
            self.module.mentions.extend(self.absolute(&names));
        }
        visit::visit_path(self, path);
    }
}
