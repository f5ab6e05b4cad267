//! Finds the numbers in a Rust value that a document cannot hold.
//!
//! `serde_json` writes NaN and the infinities as `null`, and gives a formatter no way to tell them
//! from a real `null`. This serializer visits the value itself, and writes nothing.
//!
//! Pure.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::Error;

/// Checks that every number in `value` is a finite float or fits in a 64-bit integer.
pub(super) fn check(value: &impl Serialize) -> Result<(), Error> {
    value.serialize(NumberScan)
}

struct NumberScan;

/// Implements the methods that have nothing to check, given their parameter types and their result.
macro_rules! accept {
    ($output:ty = $result:expr; $($method:ident($($parameter:ty),*),)*) => {
        $(fn $method(self, $(_: $parameter),*) -> Result<$output, Error> {
            Ok($result)
        })*
    };
}

impl Serializer for NumberScan {
    type Ok = ();
    type Error = Error;
    type SerializeMap = Self;
    type SerializeSeq = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;

    accept! {
        () = ();
        serialize_bool(bool),
        serialize_bytes(&[u8]),
        serialize_char(char),
        serialize_i8(i8),
        serialize_i16(i16),
        serialize_i32(i32),
        serialize_i64(i64),
        serialize_none(),
        serialize_str(&str),
        serialize_u8(u8),
        serialize_u16(u16),
        serialize_u32(u32),
        serialize_u64(u64),
        serialize_unit(),
        serialize_unit_struct(&'static str),
        serialize_unit_variant(&'static str, u32, &'static str),
    }

    accept! {
        Self = Self;
        serialize_map(Option<usize>),
        serialize_seq(Option<usize>),
        serialize_struct(&'static str, usize),
        serialize_struct_variant(&'static str, u32, &'static str, usize),
        serialize_tuple(usize),
        serialize_tuple_struct(&'static str, usize),
        serialize_tuple_variant(&'static str, u32, &'static str, usize),
    }

    fn serialize_f32(self, value: f32) -> Result<(), Error> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<(), Error> {
        if value.is_finite() {
            Ok(())
        } else {
            Err(Error::custom(format!("JSON cannot express the number {value}")))
        }
    }

    fn serialize_i128(self, value: i128) -> Result<(), Error> {
        if i64::try_from(value).is_ok() || u64::try_from(value).is_ok() {
            Ok(())
        } else {
            Err(too_wide(value))
        }
    }

    fn serialize_u128(self, value: u128) -> Result<(), Error> {
        u64::try_from(value).map(drop).map_err(|_| too_wide(value))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }
}

fn too_wide(value: impl std::fmt::Display) -> Error {
    Error::custom(format!("{value} does not fit in a 64-bit integer"))
}

impl ser::SerializeMap for NumberScan {
    type Ok = ();
    type Error = Error;

    /// A key becomes a string, which holds any integer.
    fn serialize_key<T: Serialize + ?Sized>(&mut self, _: &T) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(Self)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

/// Implements serde's container traits. Those with named fields add the name to an error.
macro_rules! containers {
    ($($container:ident: $method:ident($($name:ident)?),)*) => {
        $(impl ser::$container for NumberScan {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<(), Error> {
                value.serialize(Self)
                    $(.map_err(|error| Error::custom(format!("{}: {error}", $name))))?
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        })*
    };
}

containers! {
    SerializeSeq: serialize_element(),
    SerializeStruct: serialize_field(name),
    SerializeStructVariant: serialize_field(name),
    SerializeTuple: serialize_element(),
    SerializeTupleStruct: serialize_field(),
    SerializeTupleVariant: serialize_field(),
}
