//! Derives `zmesh_protocol::codec::Wire`, where its attributes are documented.
//!
//! The byte formats are released, so the derive must fit them. serde's data model cannot describe
//! them, and `binrw` and `deku` copy each value out of its buffer.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

mod expand;
mod layout;

/// Implements `Wire` by encoding a tag, if there is one, and then each field.
#[proc_macro_derive(Wire, attributes(wire))]
pub fn derive_wire(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = syn::parse_macro_input!(input as syn::DeriveInput);
    let expanded = layout::Layout::parse(&input).map(|layout| expand::wire(&input, &layout));
    expanded.unwrap_or_else(syn::Error::into_compile_error).into()
}
