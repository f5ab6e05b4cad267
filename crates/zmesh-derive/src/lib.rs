//! The procedural macros of zmesh.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

mod erased;
mod expand;
mod internals;
mod layout;

/// Implements `Wire` by encoding a tag, if there is one, and then each field.
/// `zmesh_protocol::codec::Wire` documents the attributes.
///
/// The byte formats are released, so the derive must fit them. serde's data model cannot describe
/// them, and `binrw` and `deku` copy each value out of its buffer.
#[proc_macro_derive(Wire, attributes(wire))]
pub fn derive_wire(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = syn::parse_macro_input!(input as syn::DeriveInput);
    let expanded = layout::Layout::parse(&input).map(|layout| expand::wire(&input, &layout));
    expanded.unwrap_or_else(syn::Error::into_compile_error).into()
}

/// Compiles the body of an `async fn` once, at the price of one allocation for each call.
///
/// Otherwise the future, with all that it awaits and their destructors, is compiled again in each
/// crate and code generation unit that awaits it. Use this on a function that waits for I/O and has
/// several callers or a large future. A generic function should call one that is not.
///
/// The function may have elided lifetimes only. Its future is `Send`, but not `Sync`. A `pub` function
/// stays an `async fn` for its callers, which `async-recursion` cannot do, and must be a method or a
/// free function.
#[proc_macro_attribute]
pub fn erased(
    _: proc_macro::TokenStream,
    function: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let function = syn::parse_macro_input!(function as syn::ImplItemFn);
    erased::expand(function).unwrap_or_else(syn::Error::into_compile_error).into()
}

/// Lets the other crates of the workspace call some methods of a public type, but not its users.
///
/// Rust has no visibility between `pub(crate)` and `pub`. So each `pub(crate)` method of this `impl`
/// block that is marked `#[internal]` also becomes a method of a trait, which is named after the type:
/// `MeshInternals` for `Mesh`. The crate's module `internals` re-exports these traits, and `zmesh` does not.
#[proc_macro_attribute]
pub fn internals(
    _: proc_macro::TokenStream,
    block: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let block = syn::parse_macro_input!(block as syn::ItemImpl);
    internals::expand(block).unwrap_or_else(syn::Error::into_compile_error).into()
}
