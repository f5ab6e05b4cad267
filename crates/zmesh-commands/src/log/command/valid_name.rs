//! Names in commands, queries and responses, which are checked before they are encoded.
//!
//! Pure.

use std::ops::Deref;

use bytes::{Bytes, BytesMut};

use super::InvalidCommand;
use crate::codec::{Encoding, Name, Wire};
use crate::log::name::is_name;

/// The name of a topic or a cursor. As an [`Encoding`], it reads such a name into plain [`Bytes`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ValidName<const MAY_BE_EMPTY: bool = false>(Bytes);

/// The start of a name, or the name after which a page starts. It may be empty.
pub type NamePrefix = ValidName<true>;

impl NamePrefix {
    /// Precedes and matches every name.
    pub const EMPTY: Self = Self(Bytes::new());
}

impl<const MAY_BE_EMPTY: bool> ValidName<MAY_BE_EMPTY> {
    pub(crate) fn validate(name: &[u8]) -> Result<(), InvalidCommand> {
        let is_valid = is_name(name) || (MAY_BE_EMPTY && name.is_empty());
        if is_valid { Ok(()) } else { Err(InvalidCommand::Name) }
    }
}

impl<const MAY_BE_EMPTY: bool> TryFrom<Bytes> for ValidName<MAY_BE_EMPTY> {
    type Error = InvalidCommand;

    fn try_from(name: Bytes) -> Result<Self, InvalidCommand> {
        Self::validate(&name).map(|()| Self(name))
    }
}

impl<const MAY_BE_EMPTY: bool> Deref for ValidName<MAY_BE_EMPTY> {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.0
    }
}

impl<const MAY_BE_EMPTY: bool> Encoding<Bytes> for ValidName<MAY_BE_EMPTY> {
    type Error = InvalidCommand;

    fn size(name: &Bytes) -> usize {
        Name::size(name)
    }

    fn write(name: &Bytes, out: &mut BytesMut) {
        Name::write(name, out);
    }

    #[inline]
    fn read(input: &mut Bytes) -> Result<Bytes, InvalidCommand> {
        let name: Bytes = Name::read(input).map_err(|_| InvalidCommand::Name)?;
        Self::validate(&name).map(|()| name)
    }
}

impl<const MAY_BE_EMPTY: bool> Wire for ValidName<MAY_BE_EMPTY> {
    type Error = InvalidCommand;

    fn size(&self) -> usize {
        Name::size(&self.0)
    }

    fn write(&self, out: &mut BytesMut) {
        Name::write(&self.0, out);
    }

    fn read(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        <Self as Encoding<Bytes>>::read(input).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prefix_may_be_empty() {
        assert_eq!(<ValidName>::from_bytes(Bytes::from_static(b"\0")), Err(InvalidCommand::Name));
        assert_eq!(NamePrefix::from_bytes(Bytes::from_static(b"\0")), Ok(NamePrefix::EMPTY));
    }
}
