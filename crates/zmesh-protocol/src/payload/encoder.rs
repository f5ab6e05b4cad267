//! Writes serde values as MessagePack, with the names of fields and variants.
//!
//! `rmp` writes the bytes; this module decides what may be written. MessagePack has one `nil` where
//! serde has several empty values, and serde cannot deserialize every number in a flattened field.
//! A value that would not survive the round trip is rejected, so that the sender can fix its type.
//! `rmp-serde` would send it changed, such as `Some(None)` as `None`, so it only decodes here.
//!
//! Pure. Invariant: the output is a single value within the limits of [`super::check`].

use std::cell::Cell;
use std::convert::Infallible;
use std::mem;
use std::panic::Location;

use rmp::Marker;
use rmp::encode::{self, ByteBuf, ValueWriteError};
use serde::ser::{self, Serialize, Serializer};
use zmesh_base::buffers::{self, REUSED_BYTES_MIN};

use super::{DEPTH_MAX, ELEMENTS_MAX, PayloadError, typed_text};

/// The minimum length at which a sequence of `u8` is packed into a byte string.
const PACKED_MIN: usize = 4 * 1024;
/// The space that a buffer gets for whatever follows a large string.
const TRAILING_BYTES: usize = 256;

thread_local! {
    /// The buffer in which small values are written, so that each needs one allocation of its size.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Writes one value.
#[derive(Default)]
pub(super) struct Encoder {
    out: ByteBuf,
    packs_bytes: bool,
    /// Total elements in all closed containers; a map entry counts twice.
    elements: u64,
    /// The number of open containers.
    depth: usize,
    /// Whether the current value belongs to a flattened field.
    is_flattened: bool,
    /// Whether the value that was just written is a bare `u8`.
    is_byte: bool,
}

impl Encoder {
    /// Creates an encoder. Serde treats a `Vec<u8>` as a sequence, so each byte counts as an
    /// element. With `packs_bytes`, a long `Vec<u8>` is written as a byte string instead. Any type
    /// that expects a sequence can decode a byte string, unless serde buffers the value first, as
    /// it does for tagged enums.
    #[inline]
    pub(super) fn new(packs_bytes: bool) -> Self {
        // A thread that is ending has no buffer.
        let scratch = SCRATCH.try_with(Cell::take).unwrap_or_default();
        Self { out: ByteBuf::from_vec(scratch), packs_bytes, ..Self::default() }
    }

    /// Returns the value's bytes.
    pub(super) fn write<T: Serialize + ?Sized>(
        mut self,
        value: &T,
    ) -> Result<Vec<u8>, PayloadError> {
        value.serialize(&mut self)?;
        Ok(self.finish())
    }

    #[inline]
    fn finish(self) -> Vec<u8> {
        let mut written = self.out.into_vec();
        if written.len() >= REUSED_BYTES_MIN {
            return written;
        }
        let exact = written.clone();
        written.clear();
        let _is_ending = SCRATCH.try_with(|scratch| scratch.set(written));
        exact
    }

    /// Appends the contents of a string or byte string.
    #[inline]
    fn append(&mut self, contents: &[u8]) {
        let out = self.out.as_mut_vec();
        // The first large string gets a reused buffer. After that, the buffer grows as usual.
        if contents.len() >= REUSED_BYTES_MIN && out.len() < REUSED_BYTES_MIN {
            let before = mem::replace(
                out,
                buffers::with_capacity(out.len() + contents.len() + TRAILING_BYTES),
            );
            out.extend_from_slice(&before);
        }
        out.extend_from_slice(contents);
    }

    /// Writes a 128-bit number. Beyond MessagePack's integers of 64 bits, it is a byte string.
    fn wide<N>(&mut self, number: N, bytes: [u8; 16]) -> Result<(), PayloadError>
    where
        N: Copy + TryInto<i64> + TryInto<u64>,
    {
        if self.is_flattened {
            return Err(ser::Error::custom(
                "serde cannot read a 128-bit number of a flattened field",
            ));
        }
        if let Ok(unsigned) = TryInto::<u64>::try_into(number) {
            self.serialize_u64(unsigned)
        } else if let Ok(signed) = TryInto::<i64>::try_into(number) {
            self.serialize_i64(signed)
        } else {
            self.serialize_bytes(&bytes)
        }
    }

    /// Marks the string that was just written at `start` as typed text.
    fn mark(&mut self, start: usize) -> Result<(), PayloadError> {
        let plain = self.out.as_mut_vec().split_off(start);
        let (text, _) = rmp::decode::read_str_from_slice(&plain)
            .map_err(|_| PayloadError::Encode("typed text must be a string".to_owned()))?;
        typed_text::write(text, self.out.as_mut_vec())
    }

    /// Writes the value inside a transparent wrapper.
    fn wrapped<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PayloadError> {
        value.serialize(&mut *self)?;
        self.is_byte = false;
        Ok(())
    }

    fn descend(&mut self) -> Result<(), PayloadError> {
        if self.depth == DEPTH_MAX {
            return Err(PayloadError::Depth);
        }
        self.depth += 1;
        Ok(())
    }

    fn count(&mut self, elements: usize) -> Result<(), PayloadError> {
        self.elements += elements as u64;
        if self.elements > ELEMENTS_MAX { Err(PayloadError::Elements) } else { Ok(()) }
    }

    /// Opens a container. An unknown or wrong length is corrected when it is closed.
    fn open(
        &mut self,
        header: Header,
        length: Option<usize>,
    ) -> Result<OpenContainer<'_>, PayloadError> {
        self.descend()?;
        let start = self.out.as_slice().len();
        let declared = length.unwrap_or(0);
        header.write(&mut self.out, declared)?;
        let body = self.out.as_slice().len();
        Ok(OpenContainer {
            to: self,
            header,
            start,
            body,
            declared,
            levels: 1,
            elements: 0,
            bytes: 0,
        })
    }

    /// Opens a variant with fields. It is encoded as a map with one entry, keyed by the variant's
    /// name.
    fn variant(
        &mut self,
        name: &str,
        header: Header,
        length: usize,
    ) -> Result<OpenContainer<'_>, PayloadError> {
        self.descend()?;
        self.variant_name(name)?;
        let fields = self.open(header, Some(length))?;
        Ok(OpenContainer { levels: 2, ..fields })
    }

    fn variant_name(&mut self, name: &str) -> Result<(), PayloadError> {
        self.count(2)?;
        Header::Map.write(&mut self.out, 1)?;
        self.serialize_str(name)
    }
}

/// A container that is being written.
pub(super) struct OpenContainer<'a> {
    to: &'a mut Encoder,
    header: Header,
    start: usize,
    body: usize,
    declared: usize,
    /// How many nesting levels close with this container: 2 for an enum variant, otherwise 1.
    levels: usize,
    elements: usize,
    bytes: usize,
}

impl OpenContainer<'_> {
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PayloadError> {
        value.serialize(&mut *self.to)?;
        self.elements += 1;
        self.bytes += usize::from(mem::take(&mut self.to.is_byte));
        Ok(())
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), PayloadError> {
        self.to.serialize_str(name)?;
        self.elements += 1;
        self.element(value)
    }

    fn close(self) -> Result<(), PayloadError> {
        let Self { to, header, start, body, declared, levels, elements, bytes } = self;
        to.depth -= levels;
        if to.packs_bytes && header == Header::Array && bytes == elements && bytes >= PACKED_MIN {
            // Strip the marker that precedes each value of 0x80 and above.
            let mut numbers = to.out.as_mut_vec().split_off(body);
            numbers.retain({
                let mut is_marked = false;
                move |byte| {
                    is_marked = *byte == Marker::U8.to_u8() && !is_marked;
                    !is_marked
                }
            });
            to.out.as_mut_vec().truncate(start);
            return to.serialize_bytes(&numbers);
        }
        let length = if header == Header::Map { elements / 2 } else { elements };
        if length != declared {
            let mut right = ByteBuf::new();
            header.write(&mut right, length)?;
            to.out.as_mut_vec().splice(start..body, right.into_vec());
        }
        to.count(elements)
    }
}

/// The header of a value that has a length.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Header {
    Array,
    Bytes,
    Map,
    Text,
}

impl Header {
    fn write(self, out: &mut ByteBuf, length: usize) -> Result<(), PayloadError> {
        let too_long = |_| ser::Error::custom("the value is too long for MessagePack");
        let length = u32::try_from(length).map_err(too_long)?;
        written(match self {
            Self::Array => encode::write_array_len(out, length),
            Self::Bytes => encode::write_bin_len(out, length),
            Self::Map => encode::write_map_len(out, length),
            Self::Text => encode::write_str_len(out, length),
        })
    }
}

/// Converts the result of writing to memory, which cannot fail.
fn written<T>(result: Result<T, ValueWriteError<Infallible>>) -> Result<(), PayloadError> {
    let Ok(_) = result;
    Ok(())
}

impl<'a> Serializer for &'a mut Encoder {
    type Ok = ();
    type Error = PayloadError;
    type SerializeMap = OpenContainer<'a>;
    type SerializeSeq = OpenContainer<'a>;
    type SerializeStruct = OpenContainer<'a>;
    type SerializeStructVariant = OpenContainer<'a>;
    type SerializeTuple = OpenContainer<'a>;
    type SerializeTupleStruct = OpenContainer<'a>;
    type SerializeTupleVariant = OpenContainer<'a>;

    fn is_human_readable(&self) -> bool {
        true
    }

    fn serialize_bool(self, value: bool) -> Result<(), PayloadError> {
        let Ok(()) = encode::write_bool(&mut self.out, value);
        Ok(())
    }

    fn serialize_i8(self, value: i8) -> Result<(), PayloadError> {
        self.serialize_i64(value.into())
    }

    fn serialize_i16(self, value: i16) -> Result<(), PayloadError> {
        self.serialize_i64(value.into())
    }

    fn serialize_i32(self, value: i32) -> Result<(), PayloadError> {
        self.serialize_i64(value.into())
    }

    fn serialize_i64(self, value: i64) -> Result<(), PayloadError> {
        written(encode::write_sint(&mut self.out, value))
    }

    fn serialize_i128(self, value: i128) -> Result<(), PayloadError> {
        self.wide(value, value.to_be_bytes())
    }

    fn serialize_u8(self, value: u8) -> Result<(), PayloadError> {
        self.is_byte = true;
        self.serialize_u64(value.into())
    }

    fn serialize_u16(self, value: u16) -> Result<(), PayloadError> {
        self.serialize_u64(value.into())
    }

    fn serialize_u32(self, value: u32) -> Result<(), PayloadError> {
        self.serialize_u64(value.into())
    }

    fn serialize_u64(self, value: u64) -> Result<(), PayloadError> {
        written(encode::write_uint(&mut self.out, value))
    }

    fn serialize_u128(self, value: u128) -> Result<(), PayloadError> {
        self.wide(value, value.to_be_bytes())
    }

    fn serialize_f32(self, value: f32) -> Result<(), PayloadError> {
        written(encode::write_f32(&mut self.out, value))
    }

    fn serialize_f64(self, value: f64) -> Result<(), PayloadError> {
        written(encode::write_f64(&mut self.out, value))
    }

    fn serialize_char(self, value: char) -> Result<(), PayloadError> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Result<(), PayloadError> {
        Header::Text.write(&mut self.out, value.len())?;
        self.append(value.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), PayloadError> {
        Header::Bytes.write(&mut self.out, value.len())?;
        self.append(value);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), PayloadError> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), PayloadError> {
        let start = self.out.as_slice().len();
        self.wrapped(value)?;
        if self.out.as_slice()[start] == Marker::Null.to_u8() {
            return Err(ser::Error::custom(
                "a Some that holds nothing, such as Some(None) or Some(()), would arrive as None",
            ));
        }
        Ok(())
    }

    fn serialize_unit(self) -> Result<(), PayloadError> {
        let Ok(()) = encode::write_nil(&mut self.out);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<(), PayloadError> {
        Header::Array.write(&mut self.out, 0)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<(), PayloadError> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), PayloadError> {
        let start = self.out.as_slice().len();
        self.wrapped(value)?;
        if name == typed_text::SERDE_NAME { self.mark(start) } else { Ok(()) }
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), PayloadError> {
        self.descend()?;
        self.variant_name(variant)?;
        self.wrapped(value)?;
        self.depth -= 1;
        Ok(())
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<OpenContainer<'a>, PayloadError> {
        self.open(Header::Array, length)
    }

    fn serialize_tuple(self, length: usize) -> Result<OpenContainer<'a>, PayloadError> {
        self.open(Header::Array, Some(length))
    }

    fn serialize_tuple_struct(
        self,
        _: &'static str,
        length: usize,
    ) -> Result<OpenContainer<'a>, PayloadError> {
        self.open(Header::Array, Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<OpenContainer<'a>, PayloadError> {
        self.variant(variant, Header::Array, length)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<OpenContainer<'a>, PayloadError> {
        self.open(Header::Map, length)
    }

    fn serialize_struct(
        self,
        _: &'static str,
        length: usize,
    ) -> Result<OpenContainer<'a>, PayloadError> {
        self.open(Header::Map, Some(length))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<OpenContainer<'a>, PayloadError> {
        self.variant(variant, Header::Map, length)
    }
}

impl ser::SerializeMap for OpenContainer<'_> {
    type Ok = ();
    type Error = PayloadError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), PayloadError> {
        self.element(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PayloadError> {
        self.element(value)
    }

    /// Writes a map entry, and detects whether it is a flattened field. Serde writes flattened
    /// fields into the enclosing struct's map, just like that struct's own fields. Only the
    /// caller's location distinguishes them: serde's own code writes flattened fields, and derived
    /// code writes the others.
    #[track_caller]
    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), PayloadError> {
        let around = self.to.is_flattened;
        self.to.is_flattened |= Location::caller().file().ends_with(FLATTENING);
        self.element(key)?;
        self.element(value)?;
        self.to.is_flattened = around;
        Ok(())
    }

    fn end(self) -> Result<(), PayloadError> {
        self.close()
    }
}

/// The serde source file that writes flattened fields.
const FLATTENING: &str = "private/ser.rs";

/// Implements serde's container traits: first those with unnamed elements, then those with named
/// fields.
macro_rules! containers {
    ($($name:ident: $element:ident,)* ; $($named:ident,)*) => {
        $(impl ser::$name for OpenContainer<'_> {
            type Ok = ();
            type Error = PayloadError;

            fn $element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PayloadError> {
                self.element(value)
            }

            fn end(self) -> Result<(), PayloadError> {
                self.close()
            }
        })*
        $(impl ser::$named for OpenContainer<'_> {
            type Ok = ();
            type Error = PayloadError;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), PayloadError> {
                self.field(name, value)
            }

            fn end(self) -> Result<(), PayloadError> {
                self.close()
            }
        })*
    };
}

containers! {
    SerializeSeq: serialize_element,
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field,
    ;
    SerializeStruct,
    SerializeStructVariant,
}
