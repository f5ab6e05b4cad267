//! The `settings!` macro used by `settings.rs`. For each group of settings, it generates a struct
//! with one optional field per setting. Each setting with a default also gets an accessor of the
//! same name.

/// Declares all groups of settings.
macro_rules! settings {
    ($(
        $(#[$about_group:meta])*
        $group:ident: $name:ident {
            $(
                $(#[$about:meta])*
                $key:ident: $type:ty $(= $default:expr)? $(, where $rule:expr)?;
            )+
        }
    )+) => {
        impl Settings {
            /// Every group with its keys, in documentation order.
            pub const KEYS: &[(&str, &[&str])] =
                &[$((stringify!($group), &[$(stringify!($key)),+]),)+];

            /// Merges two sources: values set in `self` take precedence over those in `other`.
            pub fn or(self, other: Self) -> Self {
                Self { $($group: self.$group.or(other.$group),)+ }
            }

            /// The values of all settings, in the order of [`KEYS`](Self::KEYS).
            pub(super) fn values(&self) -> Vec<(&'static str, Vec<PrintedSetting>)> {
                vec![$((stringify!($group), self.$group.values()),)+]
            }
        }

        $(
            #[derive(Clone, Debug, Default, PartialEq, clap::Args, serde::Deserialize)]
            #[serde(default, deny_unknown_fields)]
            $(#[$about_group])*
            pub struct $name {
                $(
                    $(#[$about])*
                    pub $key: Option<$type>,
                )+
            }

            impl $name {
                $($(
                    #[doc = concat!("Returns `", stringify!($key), "`, or its default if unset.")]
                    pub fn $key(&self) -> $type {
                        self.$key.clone().unwrap_or_else(|| $default)
                    }
                )?)+

                fn or(self, other: Self) -> Self {
                    Self { $($key: self.$key.or(other.$key),)+ }
                }

                /// Validates each value individually and fills in the defaults.
                #[allow(unused_variables, reason = "a group may have no rules")]
                pub(super) fn complete(&mut self, origins: &Origins) -> Result<(), ConfigError> {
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

                fn values(&self) -> Vec<PrintedSetting> {
                    vec![$((stringify!($key), self.$key.as_ref().map(Print::print)),)+]
                }
            }
        )+
    };
}

pub(super) use settings;
