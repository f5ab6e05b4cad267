//! Rules for what the source declares: parameters and variables.

use syn::visit::{self, Visit};
use syn::{Expr, File, FnArg, Item, ItemMod, Local, Pat, Signature};

use super::imports::for_tests;
use super::{source_folders, sources};

/// Functions whose tuple a trait dictates.
const WITH_TUPLES: &[&str] = &[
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
fn declarations_are_plain() {
    let files = parsed_sources();
    assert_no_tuple_parameters(&files);
    for (path, file) in &files {
        assert!(
            !joins_variables(file),
            "{path}: replace `let (a, b) = (x, y)` with two statements"
        );
    }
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
