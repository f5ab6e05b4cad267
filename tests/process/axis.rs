//! The rows or columns of a generated table.
#![cfg(feature = "tcp")]

/// Defines an enum, the list of its variants, and a title for each. With `tested by FUNCTION`, each
/// variant also gets a test, which fails if the function returns any fault.
macro_rules! axis {
    ($name:ident { $($variant:ident: $title:literal,)* } tested by $faults:ident) => {
        axis!($name { $($variant: $title,)* });

        #[expect(non_snake_case, reason = "each test has the name of its variant")]
        mod column {
            $(#[test]
            fn $variant() {
                let faults = super::$faults(super::$name::$variant);
                assert!(faults.is_empty(), "{}", faults.join("\n"));
            })*
        }
    };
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
