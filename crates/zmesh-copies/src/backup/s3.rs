//! Shell: Keeps backups in an S3 bucket.
//!
//! A dump is a multipart upload, which S3 shows only once it is complete. The parts of an abandoned
//! upload are invisible but cost money, so its id is stored as the draft before the first part is
//! sent. Whoever deletes the draft aborts the upload.

mod environment;
mod http;

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutPayload};

use super::name::{BackupFile, BackupName, PREFIX};
use super::storage::{DraftUpload, Storage, if_found};

/// A folder in a bucket.
pub(super) struct S3 {
    store: AmazonS3,
    prefix: String,
}

/// A multipart upload in progress.
struct Multipart<'a> {
    s3: &'a S3,
    name: BackupName,
    id: String,
    parts: Vec<PartId>,
    bytes: u64,
}

impl S3 {
    /// Takes the credentials and the endpoint from the environment. Sends nothing.
    pub(super) fn new(bucket: &str, prefix: &str, timeout: Duration) -> io::Result<Self> {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let store = environment::store(bucket, variables, timeout).map_err(io::Error::other)?;
        Ok(Self { store, prefix: prefix.to_owned() })
    }

    fn path(&self, name: BackupName, kind: BackupFile) -> io::Result<Path> {
        Path::parse(format!("{}{}", self.prefix, name.file(kind))).map_err(io::Error::other)
    }

    fn put(&self, name: BackupName, kind: BackupFile, content: Bytes) -> io::Result<()> {
        wait(self.store.put(&self.path(name, kind)?, content.into()))
            .map(drop)
            .map_err(|error| unwritten(name, kind, &error))
    }

    fn abort(&self, name: BackupName, id: &String) -> io::Result<()> {
        if_found(wait(self.store.abort_multipart(&self.path(name, BackupFile::Dump)?, id)))
            .map(drop)
    }

    fn delete_object(&self, name: BackupName, kind: BackupFile) -> io::Result<()> {
        if_found(wait(self.store.delete(&self.path(name, kind)?))).map(drop)
    }
}

impl Storage for S3 {
    fn prepare(&self) -> io::Result<()> {
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let prefix = format!("{}{PREFIX}", self.prefix);
        let mut files = Vec::new();
        let mut page_token = None;
        loop {
            let delimiter = Some("/".into());
            let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
            let page = wait(self.store.list_paginated(Some(&prefix), options))?;
            files.extend(page.result.objects.iter().filter_map(|object| {
                Some((object.location.as_ref().strip_prefix(&self.prefix)?.to_owned(), object.size))
            }));
            page_token = page.page_token;
            if page_token.is_none() {
                return Ok(files);
            }
        }
    }

    fn read(&self, name: BackupName, kind: BackupFile, range: Range<u64>) -> io::Result<Bytes> {
        let length = range.end - range.start;
        let bytes = wait(self.store.get_range(&self.path(name, kind)?, range))?;
        let is_whole = bytes.len() as u64 == length;
        is_whole.then_some(bytes).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn upload(&self, name: BackupName) -> io::Result<Box<dyn DraftUpload + '_>> {
        let id = wait(self.store.create_multipart(&self.path(name, BackupFile::Dump)?))
            .map_err(|error| unwritten(name, BackupFile::Dump, &error))?;
        self.put(name, BackupFile::Draft, id.clone().into())
            .inspect_err(|_| drop(self.abort(name, &id)))?;
        Ok(Box::new(Multipart { s3: self, name, id, parts: Vec::new(), bytes: 0 }))
    }

    fn write_manifest(&self, name: BackupName, manifest: Bytes) -> io::Result<()> {
        self.put(name, BackupFile::Manifest, manifest)
    }

    fn delete(&self, name: BackupName, kind: BackupFile) -> io::Result<()> {
        if kind == BackupFile::Draft {
            let path = self.path(name, kind)?;
            let id = if_found(wait(async { self.store.get(&path).await?.bytes().await }))?;
            let Some(id) = id else { return Ok(()) };
            // A draft that was copied from a directory is the start of a dump, and has no upload.
            if !id.is_empty() && !id.starts_with(b"{") {
                self.abort(name, &String::from_utf8_lossy(&id).into_owned())?;
            }
        }
        self.delete_object(name, kind)
    }
}

impl DraftUpload for Multipart<'_> {
    fn append(&mut self, part: Bytes) -> io::Result<()> {
        let path = self.s3.path(self.name, BackupFile::Dump)?;
        self.bytes += part.len() as u64;
        let part = PutPayload::from(part);
        let id = wait(self.s3.store.put_part(&path, &self.id, self.parts.len(), part))
            .map_err(|error| unwritten(self.name, BackupFile::Dump, &error))?;
        self.parts.push(id);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        let Self { s3, name, id, parts, bytes } = *self;
        let path = s3.path(name, BackupFile::Dump)?;
        if let Err(error) = wait(s3.store.complete_multipart(&path, &id, parts)) {
            // If a reply was lost, the repeated request finds no upload, but the dump is there.
            let last_byte = bytes.saturating_sub(1)..bytes;
            if s3.read(name, BackupFile::Dump, last_byte).is_err() {
                return Err(unwritten(name, BackupFile::Dump, &error));
            }
        }
        // Credentials that may not delete must still be able to write backups.
        if let Err(error) = s3.delete_object(name, BackupFile::Draft) {
            tracing::warn!(%name, %error, "failed to delete the draft of a backup");
        }
        Ok(())
    }
}

fn unwritten(name: BackupName, kind: BackupFile, error: &io::Error) -> io::Error {
    io::Error::other(format!("{error} (writing {})", name.file(kind)))
}

/// Blocks until a request has ended. It gets a thread of its own, because the caller may be inside
/// another runtime: an export writes its output synchronously.
fn wait<T: Send>(request: impl Future<Output = object_store::Result<T>> + Send) -> io::Result<T> {
    let run = || -> io::Result<T> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        runtime.block_on(request).map_err(|error| concise(&error))
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("zmesh-s3".to_owned());
        let ended = thread.spawn_scoped(scope, run)?.join();
        ended.unwrap_or_else(|_| Err(io::Error::other("the S3 client panicked")))
    })
}

/// Keeps only the root cause. The rest repeats the URL several times, and would not fit into the
/// status.
fn concise(error: &object_store::Error) -> io::Error {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let is_missing = matches!(error, object_store::Error::NotFound { .. });
    let kind = if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
    io::Error::new(kind, cause.to_string())
}
