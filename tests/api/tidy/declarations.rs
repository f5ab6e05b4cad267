//! Rules for what the source declares: the names of types, parameters and variables.

use std::collections::BTreeMap;

use syn::visit::{self, Visit};
use syn::{Expr, File, FnArg, Item, ItemMod, Local, Pat, Signature};

use super::imports::for_tests;
use super::{source_folders, sources};

/// Names that many modules use for the same role, so that the module says which one is meant. So
/// are the names that end in `Args`: the arguments of a subcommand.
const ROLES: &str = "
    Answer Args AsDone Client Command Connection Context Core Counters Decoder Entry Error Event
    Failure Format Header Input Item Key Kind Limits Listener Message Operation Options Outcome
    Output Phase Query Reader Refusal Reply Report Request Response Result Row Service Session
    Settings Shared Stage State Status Step Writer";

/// Names of types that are released, and so cannot be renamed. Each mention allows one more type.
const RELEASED: &str = "
    Change Change Checked Counts Envelope Events Follower Identity Identity InvalidCommand
    InvalidOptions Job Keep Log StateMachine Membership Offer Page Part Peer PolicyStatus
    Progress Recovered Replies Revision Role Server Setup Span StartError Store Subject Token
    Usage Verb Verdict WireError Written";

/// Likewise: types whose names serde puts into error messages, the placeholders of builds that lack
/// the real type, the vocabulary of `codec`, and `watch::Sender`, which is named as tokio's is.
const OTHER_EXCEPTIONS: &str = "
    Connect Encoding Exporter Line List Listening Malformed Sender Stream Terms TlsKeys";

/// Functions whose tuple is part of a released signature, or is how `mlua` passes arguments.
const WITH_TUPLES: &[&str] = &[
    "access/member.rs: start",
    "consumers/policy.rs: new",
    "disk/recover.rs: recover",
    "disk/rejoin.rs: prepare_rejoin",
    "kv/client/write.rs: from",
    "lua/structs.rs: pack",
    "lua/structs.rs: unpack",
    "report/chart.rs: text",
];

/// The path and syntax of each source file that is compiled outside of tests.
fn parsed_sources() -> Vec<(String, File)> {
    let texts = source_folders().flat_map(|folder| sources(&folder));
    let mut files: Vec<_> =
        texts.map(|(path, text)| (path, syn::parse_file(&text).expect("Rust"))).collect();
    let mut of_tests = Vec::new();
    for (path, file) in &files {
        let folder = path.trim_end_matches("/lib.rs").trim_end_matches(".rs");
        for item in &file.items {
            if let Item::Mod(module) = item
                && for_tests(&module.attrs)
            {
                of_tests.extend([".rs", "/"].map(|end| format!("{folder}/{}{end}", module.ident)));
            }
        }
    }
    files.retain(|(path, _)| !of_tests.iter().any(|prefix| path.starts_with(prefix)));
    files
}

/// The name of the type or trait that an item defines outside of tests.
#[expect(clippy::wildcard_enum_match_arm, reason = "syn may add kinds of items")]
fn type_name(item: &Item) -> Option<String> {
    let (attributes, name) = match item {
        Item::Enum(item) => (&item.attrs, &item.ident),
        Item::Struct(item) => (&item.attrs, &item.ident),
        Item::Trait(item) => (&item.attrs, &item.ident),
        Item::Type(item) => (&item.attrs, &item.ident),
        _ => return None,
    };
    (!for_tests(attributes)).then(|| name.to_string())
}

/// The functions outside of tests that have a tuple pattern as a parameter.
fn functions_with_tuples(file: &File) -> Vec<String> {
    struct Finder(Vec<String>);

    impl<'ast> Visit<'ast> for Finder {
        fn visit_item_mod(&mut self, module: &'ast ItemMod) {
            if !for_tests(&module.attrs) {
                visit::visit_item_mod(self, module);
            }
        }

        fn visit_signature(&mut self, signature: &'ast Signature) {
            let is_tuple = |it: &FnArg| matches!(it, FnArg::Typed(it) if is_tuple(&it.pat));
            if signature.inputs.iter().any(is_tuple) {
                self.0.push(signature.ident.to_string());
            }
        }
    }

    fn is_tuple(pattern: &Pat) -> bool {
        matches!(pattern, Pat::Tuple(tuple) if !tuple.elems.is_empty())
            || matches!(pattern, Pat::Reference(reference) if is_tuple(&reference.pat))
    }

    let mut finder = Finder(Vec::new());
    finder.visit_file(file);
    finder.0
}

/// Whether a file has a statement such as `let (a, b) = (x, y);`.
fn joins_variables(file: &File) -> bool {
    struct Finder(bool);

    impl<'ast> Visit<'ast> for Finder {
        fn visit_local(&mut self, local: &'ast Local) {
            // With `else`, the tuple is a condition. With `cfg`, it stands in for a call.
            let value = local.init.as_ref().filter(|it| it.diverge.is_none()).map(|it| &*it.expr);
            self.0 |= local.attrs.is_empty()
                && matches!((&local.pat, value), (Pat::Tuple(_), Some(Expr::Tuple(_))));
            visit::visit_local(self, local);
        }
    }

    let mut finder = Finder(false);
    finder.visit_file(file);
    finder.0
}

/// One test has all rules, because parsing takes seconds and threads cannot share its result.
#[test]
fn declarations_are_unique_and_plain() {
    let files = parsed_sources();
    assert_unique_type_names(&files);
    assert_no_tuple_parameters(&files);
    for (path, file) in &files {
        assert!(
            !joins_variables(file),
            "{path}: replace `let (a, b) = (x, y)` with two statements"
        );
    }
}

/// A search for a name should find one thing.
fn assert_unique_type_names(files: &[(String, File)]) {
    let mut types: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (path, file) in files {
        for name in file.items.iter().filter_map(type_name) {
            types.entry(name).or_default().push(path.clone());
        }
    }
    let mentions =
        |list: &str, name: &str| list.split_whitespace().filter(|it| *it == name).count();
    types.retain(|name, paths| {
        let is_role = mentions(ROLES, name) > 0 || name.ends_with("Args");
        !is_role && paths.len() > 1 + mentions(RELEASED, name) + mentions(OTHER_EXCEPTIONS, name)
    });
    assert!(types.is_empty(), "give these types names of their own: {types:#?}");
}

/// A tuple does not tell the caller what its members mean.
fn assert_no_tuple_parameters(files: &[(String, File)]) {
    let mut found = Vec::new();
    for (path, file) in files {
        found.extend(functions_with_tuples(file).iter().map(|name| format!("{path}: {name}")));
    }
    found.retain(|function| !WITH_TUPLES.iter().any(|exception| function.ends_with(exception)));
    assert!(found.is_empty(), "use plain parameters or a named type: {found:#?}");
}

/// Shows that the test above can fail.
#[test]
fn a_tuple_parameter_is_found() {
    let text = "fn a((x, y): (u8, u8)) {} impl T { fn b(&self, &(x, _): &P) {} fn c(p: P) {} }
        #[cfg(test)] mod tests { fn d((x, y): P) {} }";
    assert_eq!(functions_with_tuples(&syn::parse_file(text).unwrap()), ["a", "b"]);
}

/// Shows that the test above can fail.
#[test]
fn joined_variables_are_found() {
    let joins = |body| joins_variables(&syn::parse_file(&format!("fn f() {{ {body} }}")).unwrap());
    assert!(joins("run(|| { let (a, mut b) = (x, y); });"));
    assert!(!joins("let (a, b) = pair(); let (Some(a), 0) = (x, y) else { return };"));
}
