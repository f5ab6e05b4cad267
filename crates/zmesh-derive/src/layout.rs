//! The byte layout that a type and its `#[wire(..)]` attributes describe.

use proc_macro2::TokenStream;
use quote::quote;
use syn::meta::ParseNestedMeta;
use syn::punctuated::Punctuated;
use syn::{Attribute, Data, DeriveInput, Error, Expr, LitInt, Member, Result, Token, Type};

/// A struct, which has one shape, or an enum, which has one for each variant.
#[derive(Default)]
pub(crate) struct Layout {
    pub(crate) shapes: Vec<ItemShape>,
    pub(crate) error: Option<Type>,
    pub(crate) unknown: Option<Expr>,
    pub(crate) ensure: Option<Expr>,
    pub(crate) check: Option<Expr>,
}

/// A struct or a variant.
#[derive(Default)]
pub(crate) struct ItemShape {
    pub(crate) path: TokenStream,
    pub(crate) tag: Vec<u8>,
    /// In the order of their bytes.
    pub(crate) fields: Vec<EncodedField>,
    pub(crate) skipped: Vec<Member>,
    order: Vec<Member>,
}

/// A field that is encoded.
pub(crate) struct EncodedField {
    pub(crate) member: Member,
    /// The implementation of `Encoding` for the field's type.
    pub(crate) encoding: TokenStream,
    pub(crate) invalid: Option<Expr>,
}

impl Layout {
    pub(crate) fn parse(input: &DeriveInput) -> Result<Self> {
        let mut layout = Self::default();
        let mut whole = ItemShape { path: quote!(Self), ..ItemShape::default() };
        each_option(&input.attrs, |name, option| {
            match name {
                "check" => layout.check = Some(option.value()?.parse()?),
                "ensure" => layout.ensure = Some(option.value()?.parse()?),
                "error" => layout.error = Some(option.value()?.parse()?),
                "unknown" => layout.unknown = Some(option.value()?.parse()?),
                _ if matches!(input.data, Data::Struct(_)) => whole.set(name, option)?,
                _ => return Err(option.error("unknown option of an enum")),
            }
            Ok(())
        })?;
        match &input.data {
            Data::Struct(data) => layout.shapes.push(whole.with(&data.fields)?),
            Data::Enum(data) => {
                for variant in &data.variants {
                    let name = &variant.ident;
                    let mut shape = ItemShape { path: quote!(Self::#name), ..ItemShape::default() };
                    each_option(&variant.attrs, |name, option| shape.set(name, option))?;
                    if shape.tag.is_empty() || layout.shapes.iter().any(|it| it.tag == shape.tag) {
                        return Err(Error::new_spanned(name, "a variant needs a tag of its own"));
                    }
                    layout.shapes.push(shape.with(&variant.fields)?);
                }
            }
            Data::Union(_) => return Err(Error::new_spanned(input, "a union has no encoding")),
        }
        Ok(layout)
    }
}

impl ItemShape {
    fn set(&mut self, name: &str, option: &ParseNestedMeta<'_>) -> Result<()> {
        let list;
        match name {
            "order" => {
                syn::parenthesized!(list in option.input);
                self.order.extend(Punctuated::<Member, Token![,]>::parse_terminated(&list)?);
            }
            "tag" if option.value()?.peek(LitInt) => {
                self.tag.push(option.input.parse::<LitInt>()?.base10_parse()?);
            }
            "tag" => {
                syn::bracketed!(list in option.input);
                for byte in Punctuated::<LitInt, Token![,]>::parse_terminated(&list)? {
                    self.tag.push(byte.base10_parse()?);
                }
            }
            _ => return Err(option.error("unknown option")),
        }
        Ok(())
    }

    fn with(mut self, fields: &syn::Fields) -> Result<Self> {
        let codec = quote!(::zmesh_protocol::codec);
        for (field, member) in fields.iter().zip(fields.members()) {
            let mut with = None::<Type>;
            let mut invalid = None;
            let mut is_skipped = false;
            each_option(&field.attrs, |name, option| {
                match name {
                    "invalid" => invalid = Some(option.value()?.parse()?),
                    "skip" => is_skipped = true,
                    "with" => with = Some(option.value()?.parse()?),
                    _ => return Err(option.error("unknown option of a field")),
                }
                Ok(())
            })?;
            let with = with.map_or_else(|| quote!(#codec::Plain), |it| quote!(#it));
            let ty = &field.ty;
            if is_skipped {
                self.skipped.push(member);
            } else {
                let encoding = quote!(<#with as #codec::Encoding<#ty>>);
                self.fields.push(EncodedField { member, encoding, invalid });
            }
        }
        let place =
            |field: &EncodedField| self.order.iter().position(|member| *member == field.member);
        if !self.order.is_empty() && self.fields.iter().any(|field| place(field).is_none()) {
            return Err(Error::new_spanned(fields, "`order` must name every encoded field"));
        }
        self.fields.sort_by_key(place);
        Ok(self)
    }
}

fn each_option(
    attributes: &[Attribute],
    mut parse: impl FnMut(&str, &ParseNestedMeta<'_>) -> Result<()>,
) -> Result<()> {
    attributes.iter().filter(|it| it.path().is_ident("wire")).try_for_each(|attribute| {
        attribute.parse_nested_meta(|it| parse(&it.path.require_ident()?.to_string(), &it))
    })
}
