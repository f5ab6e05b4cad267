//! The `#[doc(hidden)]` items of the sources, compared with the frozen list in `hidden.txt`.
//!
//! A hidden item that `zmesh` reaches is API, although it looks like an internal one. So the
//! released ones stay, and new internals go into a module named `__private`.

use std::collections::BTreeSet;

use syn::visit::{self, Visit};
use syn::{Attribute, Ident, ImplItem, Item, TraitItem, Type, UseTree};

use super::{source_folders, sources};

const FROZEN: &str = include_str!("hidden.txt");

/// Collects hidden items as `name` or `Owner::name`, which stays the same when a file moves.
#[derive(Default)]
struct Reader {
    /// The type, trait or variant whose members are being visited.
    owner: Option<String>,
    found: BTreeSet<String>,
}

impl Reader {
    fn read(text: &str) -> BTreeSet<String> {
        let mut reader = Self::default();
        reader.visit_file(&syn::parse_file(text).expect("Rust"));
        reader.found
    }

    fn note(&mut self, attributes: &[Attribute], name: &dyn ToString) {
        let is_hidden = |it: &Attribute| {
            it.path().is_ident("doc") && it.parse_args::<Ident>().is_ok_and(|it| it == "hidden")
        };
        let name = name.to_string();
        if attributes.iter().any(is_hidden) && name != "__private" {
            let owner = self.owner.as_ref().map(|owner| format!("{owner}::"));
            self.found.insert(owner.unwrap_or_default() + &name);
        }
    }

    fn within(&mut self, owner: Option<String>, visit: impl FnOnce(&mut Self)) {
        let outer = std::mem::replace(&mut self.owner, owner);
        visit(self);
        self.owner = outer;
    }
}

impl Visit<'_> for Reader {
    fn visit_item(&mut self, item: &Item) {
        let (attributes, names) = describe(item);
        self.within(None, |reader| names.iter().for_each(|name| reader.note(attributes, name)));
        self.within(names.into_iter().next(), |reader| visit::visit_item(reader, item));
    }

    fn visit_impl_item(&mut self, item: &ImplItem) {
        if let ImplItem::Const(it) = item {
            self.note(&it.attrs, &it.ident);
        } else if let ImplItem::Fn(it) = item {
            self.note(&it.attrs, &it.sig.ident);
        }
    }

    fn visit_trait_item(&mut self, item: &TraitItem) {
        if let TraitItem::Const(it) = item {
            self.note(&it.attrs, &it.ident);
        } else if let TraitItem::Fn(it) = item {
            self.note(&it.attrs, &it.sig.ident);
        } else if let TraitItem::Type(it) = item {
            self.note(&it.attrs, &it.ident);
        }
    }

    fn visit_variant(&mut self, variant: &syn::Variant) {
        self.note(&variant.attrs, &variant.ident);
        self.within(Some(variant.ident.to_string()), |it| it.visit_fields(&variant.fields));
    }

    fn visit_field(&mut self, field: &syn::Field) {
        self.note(&field.attrs, &field.ident.as_ref().map_or_else(|| "_".into(), Ident::to_string));
    }
}

/// The attributes of an item, and the names that it defines, imports or implements.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other items have no name")]
fn describe(item: &Item) -> (&[Attribute], Vec<String>) {
    let (attributes, name) = match item {
        Item::Const(it) => (&it.attrs, Some(&it.ident)),
        Item::Enum(it) => (&it.attrs, Some(&it.ident)),
        Item::Fn(it) => (&it.attrs, Some(&it.sig.ident)),
        Item::Impl(it) => (&it.attrs, name_of(&it.self_ty)),
        Item::Macro(it) => (&it.attrs, it.ident.as_ref()),
        Item::Mod(it) => (&it.attrs, Some(&it.ident)),
        Item::Static(it) => (&it.attrs, Some(&it.ident)),
        Item::Struct(it) => (&it.attrs, Some(&it.ident)),
        Item::Trait(it) => (&it.attrs, Some(&it.ident)),
        Item::Type(it) => (&it.attrs, Some(&it.ident)),
        Item::Use(it) => return (&it.attrs, imported(&it.tree)),
        _ => return (&[], Vec::new()),
    };
    (attributes, name.iter().map(ToString::to_string).collect())
}

fn name_of(of: &Type) -> Option<&Ident> {
    let Type::Path(it) = of else { return None };
    it.path.segments.last().map(|last| &last.ident)
}

fn imported(tree: &UseTree) -> Vec<String> {
    match tree {
        UseTree::Glob(_) => vec!["*".to_owned()],
        UseTree::Group(group) => group.items.iter().flat_map(imported).collect(),
        UseTree::Name(it) => vec![it.ident.to_string()],
        UseTree::Path(path) => imported(&path.tree),
        UseTree::Rename(it) => vec![it.rename.to_string()],
    }
}

#[test]
fn hidden_items_are_those_of_the_releases() {
    let frozen: BTreeSet<&str> = FROZEN.lines().filter(|line| !line.starts_with('#')).collect();
    let mut gone = frozen.clone();
    let mut added = Vec::new();
    let files = source_folders().flat_map(|folder| sources(&folder));
    for (file, text) in files.filter(|(_, text)| text.contains("doc(hidden)")) {
        for item in Reader::read(&text) {
            gone.remove(item.as_str());
            if !frozen.contains(item.as_str()) {
                added.push(format!("{file}: {item}"));
            }
        }
    }
    assert!(gone.is_empty(), "released items are gone, or are not hidden: {gone:#?}");
    assert!(added.is_empty(), "put new internals into `__private`, and hide nothing: {added:#?}");
}

/// Shows that the test above can fail.
#[test]
fn hidden_items_are_found_by_owner_and_name() {
    let text = "
        #[doc(hidden)] pub mod __private {}
        #[doc(hidden)] pub use a::{b, c as d};
        pub mod inner { #[doc(hidden)] pub fn free() {} }
        pub struct Node { #[doc(hidden)] pub field: u8, pub shown: u8 }
        pub enum Event { #[doc(hidden)] Variant }
        impl<T> Kv<T> { #[doc(hidden)] pub fn method() {} }
        pub trait Machine { #[doc(hidden)] fn hook() {} }";
    let found = ["Event::Variant", "Kv::method", "Machine::hook", "Node::field", "b", "d", "free"];
    assert_eq!(Vec::from_iter(Reader::read(text)), found);
}
