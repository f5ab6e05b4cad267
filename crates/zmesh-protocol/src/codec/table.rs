//! The table of a state machine's commands or queries.
//!
//! Pure.

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::Feature;

use super::{Encoding, Wire};

/// A command or a query: a row of a [`table!`](crate::table).
pub trait Row: Wire {
    /// The bytes that precede the fields.
    const OPCODE: &'static [u8];
    /// What the members must have agreed on.
    const FEATURE: Feature;
    /// The table that has this row.
    type Table;
    /// What the state machine answers if it does not refuse.
    type Response;
    /// The encoding of the response.
    type Reply: Encoding<Self::Response>;

    /// Encodes the opcode and the fields.
    ///
    /// # Errors
    ///
    /// The error of [`Wire::check`].
    fn request(&self) -> Result<Bytes, Self::Error> {
        self.check()?;
        let mut out = BytesMut::with_capacity(Self::OPCODE.len() + self.size());
        out.extend_from_slice(Self::OPCODE);
        self.write(&mut out);
        Ok(out.freeze())
    }

    /// Whether `bytes` start with this row's opcode.
    #[inline]
    fn matches(bytes: &[u8]) -> bool {
        bytes.starts_with(Self::OPCODE)
    }

    /// Runs the row's handler and encodes its response, which therefore has the declared type.
    ///
    /// # Errors
    ///
    /// The handler's refusal.
    #[inline]
    fn answer<E>(
        self,
        handler: impl FnOnce(Self) -> Result<Self::Response, E>,
    ) -> Result<Bytes, E> {
        handler(self).map(|response| Self::Reply::encode(&response))
    }

    /// Decodes a response. `None` is a refusal or something invalid.
    #[inline]
    fn response(bytes: &Bytes) -> Option<Self::Response> {
        Self::Reply::decode(bytes.clone()).ok()
    }
}

/// Declares the commands or the queries of a state machine, as an enum with one variant per [`Row`].
///
/// ```text
/// /// The commands of a counter.
/// pub enum CounterCommand: InvalidCommand;
///
/// /// A row with fields declares its struct.
/// #[wire(check = Add::check_name)]
/// [1] Initial => Add { name: Bytes as Name, amount: u64 } -> u64 as Tagged<0>;
/// /// A row without fields uses an existing type that implements `Wire`.
/// [7, 2] Outbox => Edit -> Settled;
/// ```
///
/// A row has the opcode, the feature, the request and the response, each optionally with its
/// [`Encoding`]. Opcodes are matched in the order of the rows, so one that extends another goes
/// first. A row that can never match does not compile.
#[macro_export]
macro_rules! table {
    (
        $(#[doc = $table_doc:literal])*
        $visibility:vis enum $table:ident: $error:ty;
        $(
            $(#[doc = $doc:literal])*
            $(#[wire $options:tt])?
            [$($opcode:literal),+] $feature:ident => $row:ident $({ $($fields:tt)* })?
                -> $response:ty $(as $reply:ty)?;
        )*
    ) => {
        $(#[doc = $table_doc])*
        #[derive(Clone, Debug, PartialEq)]
        $visibility enum $table {
            $($(#[doc = $doc])* $row($row),)*
        }

        #[allow(dead_code, reason = "not every table needs all of these")]
        #[deny(unreachable_patterns)]
        impl $table {
            /// The opcode, name and feature of each row.
            $visibility const ROWS: &[(&[u8], &str, $crate::codec::Feature)] =
                &[$((&[$($opcode),+], stringify!($row), $crate::codec::Feature::$feature),)*];

            /// Decodes a request by its opcode. `None` if that is unknown, or if `has` denies its
            /// feature: both must look the same, because earlier builds lack the row.
            #[inline]
            $visibility fn decode(
                bytes: &::bytes::Bytes,
                has: impl FnOnce($crate::codec::Feature) -> bool,
            ) -> Option<Result<Self, $error>> {
                match bytes[..] {
                    $([$($opcode,)+ ..] => has($crate::codec::Feature::$feature).then(|| {
                        let mut fields = bytes.clone();
                        ::bytes::Buf::advance(&mut fields, [$($opcode),+].len());
                        Ok(Self::$row(<$row as $crate::codec::Wire>::from_bytes(fields)?))
                    }),)*
                    _ => None,
                }
            }

            /// Encodes whichever row this is.
            ///
            /// # Errors
            ///
            /// The error of the row's check.
            #[inline]
            $visibility fn request(&self) -> Result<::bytes::Bytes, $error> {
                match self {
                    $(Self::$row(row) => Ok($crate::codec::Row::request(row)?),)*
                }
            }
        }

        $(
            $crate::table! {
                @struct $visibility $row: $error, [$($doc)*] [$($options)?] $({ $($fields)* })?
            }

            impl $crate::codec::Row for $row {
                const OPCODE: &'static [u8] = &[$($opcode),+];
                const FEATURE: $crate::codec::Feature = $crate::codec::Feature::$feature;
                type Table = $table;
                type Response = $response;
                type Reply = $crate::table!(@encoding $($reply)?);
            }
        )*
    };
    (@struct $visibility:vis $row:ident: $error:ty, $docs:tt []) => {};
    (
        @struct $visibility:vis $row:ident: $error:ty, [$($doc:literal)*] [$($options:tt)?]
        { $($(#[$attribute:meta])* $field:ident: $type:ty $(as $with:ty)?),* $(,)? }
    ) => {
        $(#[doc = $doc])*
        #[derive(Clone, Debug, PartialEq, $crate::codec::Wire)]
        #[wire(error = $error)]
        $(#[wire $options])?
        #[allow(missing_docs, reason = "the row's documentation covers its fields")]
        $visibility struct $row {
            $($(#[$attribute])* $(#[wire(with = $with)])? $visibility $field: $type,)*
        }
    };
    (@encoding) => { $crate::codec::Plain };
    (@encoding $encoding:ty) => { $encoding };
}
