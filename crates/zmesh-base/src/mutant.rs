//! Deliberate bugs that unit tests switch on, to prove that they would catch them.

/// Declares a module for one deliberate bug. Outside unit tests, its `is_planted` is constant
/// `false`. This is a macro because `cfg(test)` only applies to the crate under test.
#[macro_export]
macro_rules! mutant {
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

            /// Whether `check`, which must pass without the bug, panics with it.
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
