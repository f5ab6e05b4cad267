//! Moves the body of an `async fn` behind a boxed future.

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote};
use syn::visit_mut::VisitMut;
use syn::{
    FnArg, Ident, ImplItemFn, Lifetime, Pat, Receiver, ReceiverKind, ReturnType, TypeReference,
    Visibility, parse_quote,
};

pub(crate) fn expand(mut function: ImplItemFn) -> syn::Result<TokenStream> {
    if function.sig.asyncness.is_none() {
        return Err(syn::Error::new_spanned(&function.sig, "expected an `async fn`"));
    }
    if !matches!(function.vis, Visibility::Public(_)) {
        return Ok(boxed(function));
    }
    // Callers and the documentation must see the signature as it is written.
    let name = format_ident!("{}_erased", function.sig.ident);
    let forwarder = forwarder(&function, &name)?;
    function.attrs.retain(|it| !it.path().is_ident("doc") && !it.path().is_ident("deprecated"));
    function.vis = Visibility::Inherited;
    function.sig.ident = name;
    let boxed = boxed(function);
    Ok(quote!(#forwarder #boxed))
}

/// An `async fn` like `function` that only awaits the function `target`.
fn forwarder(function: &ImplItemFn, target: &Ident) -> syn::Result<TokenStream> {
    let ImplItemFn { attrs, vis, .. } = function;
    let mut sig = function.sig.clone();
    let mut callee = quote!(#target);
    let mut arguments = Vec::new();
    for input in &mut sig.inputs {
        match input {
            FnArg::Receiver(receiver) => {
                let this = receiver.self_token;
                callee = quote!(#this.#target);
            }
            FnArg::Typed(argument) => {
                let Pat::Ident(variable) = &*argument.pat else {
                    return Err(syn::Error::new_spanned(argument, "expected a named parameter"));
                };
                arguments.push(variable.ident.clone());
            }
        }
    }
    Ok(quote! {
        #(#attrs)*
        #[allow(unused_mut)]
        #vis #sig { #callee(#(#arguments),*).await }
    })
}

/// The same function, but returning `Pin<Box<dyn Future + Send>>`.
fn boxed(function: ImplItemFn) -> TokenStream {
    let ImplItemFn { attrs, vis, mut sig, block, .. } = function;
    sig.asyncness = None;

    // An `async fn` owns its arguments until it ends, whereas a block captures only what it uses.
    let mut captures = Vec::new();
    for (position, input) in sig.inputs.iter_mut().enumerate() {
        FutureLifetime.visit_fn_arg_mut(input);
        captures.push(match input {
            FnArg::Receiver(receiver) => {
                let this = receiver.self_token;
                quote!(let _ = &#this;)
            }
            FnArg::Typed(argument) => {
                let name = format_ident!("argument_{position}", span = Span::mixed_site());
                let pattern = std::mem::replace(&mut *argument.pat, parse_quote!(#name));
                quote!(let #pattern = #name;)
            }
        });
    }

    let output = match &sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    sig.output = parse_quote! {
        -> ::core::pin::Pin<Box<dyn ::core::future::Future<Output = #output> + Send + 'future>>
    };
    sig.generics.params.insert(0, parse_quote!('future));

    let statements = block.stmts;
    quote! {
        #(#attrs)*
        // Inlined, the function would bring the code of its future into each caller's crate.
        #[inline(never)]
        #[allow(clippy::type_complexity)]
        #vis #sig {
            Box::pin(async move { #(#captures)* #(#statements)* })
        }
    }
}

/// Replaces the elided lifetimes of the arguments with that of the future.
///
/// One lifetime needs no `where` clause. With one, the compiler would prove again for each function
/// that every type in its future is `Send`, which doubles the time to check a crate.
struct FutureLifetime;

impl VisitMut for FutureLifetime {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('future);
        }
    }

    fn visit_receiver_mut(&mut self, receiver: &mut Receiver) {
        if let ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| parse_quote!('future));
        }
    }

    /// The lifetimes behind a reference outlive it anyway, and behind `&mut` they cannot shrink.
    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('future));
    }
}
