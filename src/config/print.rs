//! Renders a resolved configuration as TOML or JSON.

use std::fmt::Write;
use std::path::PathBuf;

use serde_json::{Map, Value, json};
use zmesh_base::SmallMap;

use super::{Config, Label, LogFormat, PeerAddress, Period, Preset, Size, Sync};
use crate::transport::Kind;
use crate::{Address, NodeId};

/// A key and its value; `None` if it is not set.
pub(super) type PrintedSetting = (&'static str, Option<Value>);

pub(super) fn toml(config: &Config) -> String {
    let mut text = String::new();
    for (group, values) in config.settings.values() {
        if !text.is_empty() {
            text.push('\n');
        }
        let _infallible = writeln!(text, "[{group}]");
        for (key, value) in values {
            let origin = config.origins.of(&format!("{group}.{key}"));
            let _infallible = match value {
                Some(value) => writeln!(text, "{key} = {} # {origin}", toml_value(&value)),
                None => writeln!(text, "# {key} is not set"),
            };
        }
    }
    text
}

pub(super) fn json(config: &Config) -> Value {
    let mut object = Map::new();
    for (group, values) in config.settings.values() {
        let values = values.into_iter().map(|(key, value)| {
            let origin = config.origins.of(&format!("{group}.{key}")).to_string();
            (key.to_owned(), json!({ "value": value, "origin": origin }))
        });
        object.insert(group.to_owned(), Value::Object(values.collect()));
    }
    object.insert("warnings".to_owned(), json!(config.warnings));
    Value::Object(object)
}

/// Renders a JSON value as TOML. Numbers, booleans, arrays and strings have the same syntax in
/// both, except that TOML requires DEL to be escaped.
fn toml_value(value: &Value) -> String {
    match value {
        Value::Array(values) => {
            let values: Vec<_> = values.iter().map(toml_value).collect();
            format!("[{}]", values.join(", "))
        }
        Value::Object(values) => {
            let pair = |(key, value): (&String, &Value)| {
                format!("{} = {}", toml_value(&json!(key)), toml_value(value))
            };
            let pairs: Vec<_> = values.iter().map(pair).collect();
            if pairs.is_empty() { "{}".to_owned() } else { format!("{{ {} }}", pairs.join(", ")) }
        }
        Value::Bool(_) | Value::Null | Value::Number(_) | Value::String(_) => {
            value.to_string().replace('\u{7f}', "\\u007f")
        }
    }
}

/// Converts a setting to a JSON value. Written to a configuration file, the value parses back to
/// the same setting.
pub(super) trait Print: Sized {
    fn print(&self) -> Value;

    fn print_all(all: &[Self]) -> Value {
        all.iter().map(Self::print).collect()
    }
}

impl<T: Print> Print for Vec<T> {
    fn print(&self) -> Value {
        T::print_all(self)
    }
}

/// In a file, labels are a table of strings.
impl Print for Label {
    fn print(&self) -> Value {
        Self::print_all(std::slice::from_ref(self))
    }

    fn print_all(all: &[Self]) -> Value {
        json!(all.iter().map(|label| (&label.name, &label.value)).collect::<SmallMap<_, _>>())
    }
}

macro_rules! print_as {
    ($($type:ty: $print:expr;)+) => {
        $(impl Print for $type {
            fn print(&self) -> Value {
                let print: fn(&$type) -> _ = $print;
                Value::from(print(self))
            }
        })+
    };
}

print_as! {
    bool: |it| *it;
    u16: |it| *it;
    u32: |it| *it;
    u64: |it| *it;
    Address: ToString::to_string;
    Kind: ToString::to_string;
    LogFormat: |it| it.name();
    NodeId: ToString::to_string;
    PathBuf: |it| it.to_string_lossy().into_owned();
    PeerAddress: ToString::to_string;
    Period: ToString::to_string;
    Preset: |it| it.name();
    Size: ToString::to_string;
    String: Clone::clone;
    Sync: |it| it.name();
}
