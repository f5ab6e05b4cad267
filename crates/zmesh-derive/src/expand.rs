//! Generates the implementation of `Wire` for a [`Layout`].

use std::cmp::Reverse;
use std::collections::BTreeSet;

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{DeriveInput, Ident};

use crate::layout::{EncodedField, ItemShape, Layout};

pub(crate) fn wire(input: &DeriveInput, layout: &Layout) -> TokenStream {
    let name = &input.ident;
    let codec = quote!(::zmesh_protocol::codec);
    let (generics, arguments, bounds) = input.generics.split_for_impl();
    let error = layout.error.as_ref().map_or_else(|| quote!(#codec::Malformed), |it| quote!(#it));
    let sizes = layout.shapes.iter().map(size);
    let writes = layout.shapes.iter().map(write);
    let read = read(layout, &quote!(::core::convert::From::from(#codec::Malformed)));
    let ensure = layout.ensure.iter();
    let check = layout.check.iter();
    quote! {
        #[automatically_derived]
        impl #generics #codec::Wire for #name #arguments #bounds {
            type Error = #error;

            #[inline]
            fn size(&self) -> usize {
                match self { #(#sizes)* }
            }

            fn write(&self, out: &mut ::bytes::BytesMut) {
                match self { #(#writes)* }
            }

            fn read(input: &mut ::bytes::Bytes) -> ::core::result::Result<Self, #error> {
                let value = #read;
                #(if !(#ensure)(&value) {
                    return Err(::core::convert::From::from(#codec::Malformed));
                })*
                Ok(value)
            }

            #(fn check(&self) -> ::core::result::Result<(), #error> {
                (#check)(self)
            })*
        }
    }
}

/// A pattern that binds the encoded fields, and their variables.
fn bind(shape: &ItemShape) -> (TokenStream, Vec<Ident>) {
    let variables: Vec<_> = (0..shape.fields.len()).map(|at| format_ident!("field{at}")).collect();
    let path = &shape.path;
    let members = shape.fields.iter().map(|field| &field.member);
    (quote!(#path { #(#members: #variables,)* .. }), variables)
}

fn size(shape: &ItemShape) -> TokenStream {
    let (pattern, variables) = bind(shape);
    let tag = shape.tag.len();
    let encodings = shape.fields.iter().map(|field| &field.encoding);
    quote!(#pattern => #tag #(+ #encodings::size(#variables))*,)
}

fn write(shape: &ItemShape) -> TokenStream {
    let (pattern, variables) = bind(shape);
    let tag = &shape.tag;
    let encodings = shape.fields.iter().map(|field| &field.encoding);
    let tag = (!tag.is_empty()).then(|| quote!(out.extend_from_slice(&[#(#tag),*]);));
    quote!(#pattern => { #tag #(#encodings::write(#variables, out);)* })
}

/// Selects the shape with the longest matching tag. Input that ends within a tag is malformed.
fn read(layout: &Layout, malformed: &TokenStream) -> TokenStream {
    let mut shapes: Vec<&ItemShape> = layout.shapes.iter().collect();
    if let [shape] = shapes[..]
        && shape.tag.is_empty()
    {
        return construct(shape);
    }
    shapes.sort_by_key(|shape| Reverse(shape.tag.len()));
    let arms = shapes.iter().map(|shape| {
        let tag = &shape.tag;
        let length = shape.tag.len();
        let value = construct(shape);
        quote!([#(#tag,)* ..] => { ::bytes::Buf::advance(input, #length); #value })
    });
    let prefixes = shapes.iter().flat_map(|it| (0..it.tag.len()).map(|end| &it.tag[..end]));
    let prefixes: BTreeSet<&[u8]> =
        prefixes.filter(|prefix| shapes.iter().all(|it| !prefix.starts_with(&it.tag))).collect();
    let prefixes = prefixes.into_iter().map(|prefix| quote!([#(#prefix),*]));
    let unknown = layout.unknown.as_ref().map_or_else(|| malformed.clone(), |it| quote!(#it));
    quote! {
        match input[..] {
            #(#arms)*
            #(#prefixes)|* => return Err(#malformed),
            _ => return Err(#unknown),
        }
    }
}

/// Rust evaluates the fields of a struct expression in the order in which they are written.
fn construct(shape: &ItemShape) -> TokenStream {
    let fields = shape.fields.iter().map(|EncodedField { member, encoding, invalid }| {
        let invalid = invalid.iter();
        quote!(#member: #encoding::read(input)#(.map_err(|_| #invalid))*?)
    });
    let path = &shape.path;
    let skipped = &shape.skipped;
    quote!(#path { #(#fields,)* #(#skipped: ::core::default::Default::default(),)* })
}
