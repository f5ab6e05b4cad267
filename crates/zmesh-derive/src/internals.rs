//! The expansion of `#[internals]`.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{
    Attribute, CapturedParam, Error, FnArg, ImplItem, ItemImpl, Pat, ReturnType, Signature, Type,
    TypeParamBound,
};

/// Returns the block, followed by a trait that forwards to the methods that are marked.
pub(crate) fn expand(mut block: ItemImpl) -> Result<TokenStream, Error> {
    let mut declarations = Vec::new();
    let mut forwards = Vec::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && take_mark(&mut method.attrs)
        {
            let signature = trait_signature(&method.sig);
            declarations.push(declaration(signature.clone()));
            forwards.push(forward(&signature)?);
        }
    }

    let target = &block.self_ty;
    let Type::Path(path) = &**target else {
        return Err(Error::new_spanned(target, "expected the name of a type"));
    };
    let name = format_ident!("{}Internals", path.path.segments[0].ident);
    let (generics, arguments, bounds) = block.generics.split_for_impl();
    Ok(quote! {
        #block

        #[doc(hidden)]
        #[allow(async_fn_in_trait, unnameable_types)]
        pub trait #name #generics: Sized #bounds {
            #(#declarations)*
        }

        #[allow(refining_impl_trait)]
        impl #generics #name #arguments for #target #bounds {
            #(#forwards)*
        }
    })
}

/// Removes `#[internal]`, and returns whether it was there.
fn take_mark(attributes: &mut Vec<Attribute>) -> bool {
    let count = attributes.len();
    attributes.retain(|attribute| !attribute.path().is_ident("internal"));
    attributes.len() < count
}

/// The signature as a trait can have it: without `const`, and without `mut` before a parameter.
fn trait_signature(method: &Signature) -> Signature {
    let mut signature = method.clone();
    signature.constness = None;
    for input in &mut signature.inputs {
        match input {
            FnArg::Receiver(receiver) => receiver.mutability = None,
            FnArg::Typed(typed) => {
                if let Pat::Ident(name) = &mut *typed.pat {
                    name.mutability = None;
                }
            }
        }
    }
    signature
}

fn declaration(mut signature: Signature) -> TokenStream {
    // In a trait, `use<..>` must name `Self`.
    if let ReturnType::Type(_, output) = &mut signature.output
        && let Type::ImplTrait(opaque) = &mut **output
    {
        for bound in &mut opaque.bounds {
            if let TypeParamBound::PreciseCapture(captures) = bound {
                captures.params.push(CapturedParam::Ident(format_ident!("Self")));
            }
        }
    }
    quote!(#signature;)
}

/// A method of the trait that calls the inherent method, which takes precedence in this crate.
fn forward(signature: &Signature) -> Result<TokenStream, Error> {
    let mut arguments = Vec::new();
    for input in &signature.inputs {
        arguments.push(match input {
            FnArg::Receiver(receiver) => {
                let this = receiver.self_token;
                quote!(#this)
            }
            FnArg::Typed(typed) if matches!(*typed.pat, Pat::Ident(_)) => {
                let name = &typed.pat;
                quote!(#name)
            }
            FnArg::Typed(typed) => return Err(Error::new_spanned(typed, "name this parameter")),
        });
    }
    let name = &signature.ident;
    let types = signature.generics.type_params().map(|parameter| &parameter.ident);
    let wait = signature.asyncness.map(|_| quote!(.await));
    Ok(quote! {
        #[inline]
        #signature {
            Self::#name::<#(#types),*>(#(#arguments),*) #wait
        }
    })
}
