//! The `settings!` macro used by the files in `settings/`. It generates a struct with one optional
//! field per setting. Each setting with a default also gets an accessor of the same name.

/// Declares a group of settings. The attributes of clap take effect only with the feature `cli`.
macro_rules! settings {
    (
        $(#[doc = $about_group:tt])*
        #[command $command:tt]
        $(#[$attribute:meta])*
        $group:ident: $name:ident {
            $(
                $(#[doc = $about:tt])*
                $(#[arg $arg:tt])*
                $(#[serde $serde:tt])*
                $key:ident: $type:ty $(= $default:expr)? $(, where $rule:expr)?;
            )+
        }
    ) => {
        use $crate::config::print::{Print, PrintedSetting};
        use $crate::config::{ConfigError, Origins};

        #[derive(Clone, Debug, Default, PartialEq, serde::Deserialize)]
        #[cfg_attr(feature = "cli", derive(clap::Args), command $command)]
        #[serde(default, deny_unknown_fields)]
        $(#[doc = $about_group])*
        $(#[$attribute])*
        pub struct $name {
            $(
                $(#[doc = $about])*
                $(#[cfg_attr(feature = "cli", arg $arg)])*
                $(#[serde $serde])*
                pub $key: Option<$type>,
            )+
        }

        impl $name {
            /// The name of the group, and its keys.
            pub(super) const KEYS: (&str, &[&str]) = (stringify!($group), &[$(stringify!($key)),+]);

            $($(
                #[doc = concat!("Returns `", stringify!($key), "`, or its default if unset.")]
                pub fn $key(&self) -> $type {
                    self.$key.clone().unwrap_or_else(|| $default)
                }
            )?)+

            pub(in crate::config) fn or(self, other: Self) -> Self {
                Self { $($key: self.$key.or(other.$key),)+ }
            }

            /// Validates each value individually and fills in the defaults.
            #[allow(unused_variables, reason = "a group may have no rules")]
            pub(in crate::config) fn complete(
                &mut self,
                origins: &Origins,
            ) -> Result<(), ConfigError> {
                $($(
                    if let Some(Err(reason)) = self.$key.as_ref().map($rule) {
                        let key = concat!(stringify!($group), ".", stringify!($key));
                        return Err(origins.refuse(key, reason));
                    }
                )?)+
                $($(
                    self.$key.get_or_insert_with(|| $default);
                )?)+
                Ok(())
            }

            /// The name of the group, and its values in the order of the keys.
            pub(super) fn values(&self) -> (&'static str, Vec<PrintedSetting>) {
                let values = vec![$((stringify!($key), self.$key.as_ref().map(Print::print)),)+];
                (stringify!($group), values)
            }
        }
    };
}

pub(super) use settings;
