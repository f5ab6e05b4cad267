//! Handler that lists one level of the keys as a tree, in which `/` and `:` end a folder.
//!
//! The listing skips over each folder, so its cost does not depend on the number of keys in it.

use bytes::Bytes;
use hyper::Response;
use serde_json::{Value, json};
use zmesh_base::erased;
use zmesh_commands::internals::*;
use zmesh_protocol::json::encoded;

use super::keys::quoted;
use crate::http::entries::with_attributes;
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::Body;
use crate::kv::{Attributes, Entry, KeyRange, Kind};

/// The number of keys and of bytes in one read. Values are read for their size.
const READ_KEYS: u32 = 100;
const READ_BYTES: u32 = 128 << 10;

/// Lists the keys and folders directly under a prefix.
#[erased]
pub(super) async fn list(mesh: &Mesh, request: &Request) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let prefix = parameters.bytes("prefix").unwrap_or_default();
    let limits = PageLimits::of(&parameters)?;
    let wanted = limits.items.unwrap_or(usize::MAX);
    let all = KeyRange::prefix(prefix.clone());
    let from = parameters.bytes("from").unwrap_or_default().max(prefix.clone());
    let mut from = Some(from).filter(|from| all.contains(from));
    let mut body = ListBody::new(&mesh.replies)?;
    let mut revision = 0;
    let mut bytes = 0;
    while let Some(start) = from.as_ref().filter(|_| body.count() < wanted && limits.allows(bytes))
    {
        let list = mesh.kv.list(all.starting_at(start, false)).at(revision);
        let (page, attributes) =
            list.limit(READ_KEYS).bytes_max(READ_BYTES).with_attributes().await?;
        revision = page.revision;
        bytes += page.entries.iter().map(|entry| entry.value.len()).sum::<usize>();
        let entries = Vec::from_iter(page.entries.iter().zip(&attributes));
        let mut rows = Vec::new();
        let left = wanted - body.count();
        let next = add_rows(&mut rows, left, prefix.len(), &entries, page.next.clone());
        body.extend(&rows, |writer, row| writer.json(row))?;
        from = next.filter(|next| all.contains(next));
    }
    let next = from.map(|from| {
        let prefix = quoted(&prefix);
        let from = quoted(&from);
        let limit = limits.query();
        request.link(&format!("/v1/tree?prefix={prefix}&from={from}{limit}"))
    });
    body.respond("rows", &json!({ "next": next }))
}

/// Adds the rows of one read, which continues at the key `next`. Returns where to read next.
fn add_rows(
    rows: &mut Vec<Value>,
    limit: usize,
    depth: usize,
    entries: &[(&Entry, &Attributes)],
    next: Option<Bytes>,
) -> Option<Bytes> {
    let mut rest = entries;
    while let Some((entry, attributes)) = rest.first() {
        if rows.len() == limit {
            return Some(entry.key.clone());
        }
        let Some(folder) = folder_of(&entry.key, depth) else {
            let mut row = with_attributes(entry, attributes);
            if attributes.kind == Kind::String {
                row["bytes"] = entry.value.len().into();
            }
            rows.push(row);
            rest = &rest[1..];
            continue;
        };
        let keys = rest.iter().take_while(|(entry, _)| entry.key.starts_with(&folder)).count();
        let has_more = next.as_ref().is_some_and(|next| next.starts_with(&folder));
        if has_more && keys < entries.len() {
            // A read that starts at the folder counts more of it.
            return Some(entry.key.clone());
        }
        let (name, encoding) = encoded(&folder);
        rows.push(json!({
            "key": name, "key_encoding": encoding, "type": "folder", "keys": keys,
            "has_more": has_more,
        }));
        if has_more {
            return Some(KeyRange::prefix(folder).end);
        }
        rest = &rest[keys..];
    }
    next
}

/// Returns the key up to its first separator after `depth` bytes, inclusive.
fn folder_of(key: &Bytes, depth: usize) -> Option<Bytes> {
    let at = key.iter().skip(depth).position(|byte| matches!(byte, b'/' | b':'))?;
    Some(key.slice(..=depth + at))
}
