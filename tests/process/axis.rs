//! The rows or columns of a generated table.
#![cfg(feature = "tcp")]

/// Defines an enum, the list of its variants, and a title for each.
macro_rules! axis {
    ($name:ident { $($variant:ident: $title:literal,)* }) => {
        #[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
        enum $name { $($variant,)* }

        impl $name {
            const ALL: &[Self] = &[$(Self::$variant,)*];

            fn title(self) -> &'static str {
                match self { $(Self::$variant => $title,)* }
            }
        }
    };
}

pub(crate) use axis;
