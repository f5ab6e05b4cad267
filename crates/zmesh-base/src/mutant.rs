//! Deliberate bugs that unit tests switch on, to prove that the tests detect them.

/// Declares a module for one deliberate bug. Outside unit tests, its `is_planted` is constant
/// `false`. This is a macro because `cfg(test)` only applies to the crate under test.
///
/// A `shared` bug is for the tests of other crates. It exists only with the declaring crate's feature
/// `__mutants`, which no other feature enables.
#[macro_export]
macro_rules! mutant {
    ($(#[$doc:meta])* shared mod $name:ident) => {
        $(#[$doc])*
        pub mod $name {
            #[cfg(feature = "__mutants")]
            thread_local!(static PLANTED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });

            /// Whether the bug is switched on in this thread.
            pub(crate) fn is_planted() -> bool {
                #[cfg(feature = "__mutants")]
                return PLANTED.get();
                #[cfg(not(feature = "__mutants"))]
                false
            }

            /// Switches the bug on or off in this thread.
            #[cfg(feature = "__mutants")]
            pub fn plant(is_on: bool) {
                PLANTED.set(is_on);
            }
        }
    };
    ($(#[$doc:meta])* $visibility:vis mod $name:ident) => {
        $(#[$doc])*
        $visibility mod $name {
            #[cfg(test)]
            thread_local!(static PLANTED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });

            /// Whether the bug is switched on in this thread.
            pub(crate) fn is_planted() -> bool {
                #[cfg(test)]
                return PLANTED.get();
                #[cfg(not(test))]
                false
            }

            /// Runs `check` without the bug, which must pass, and then with it. Returns whether the
            /// second run panicked.
            #[cfg(test)]
            pub(crate) fn breaks(check: impl Fn()) -> bool {
                check();
                PLANTED.set(true);
                let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(&check));
                PLANTED.set(false);
                outcome.is_err()
            }
        }
    };
}
