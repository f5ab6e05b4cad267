//! What a member needs of its log beyond [`StateMachine`](crate::replica::StateMachine).
//!
//! `zmesh` re-exports [`LogMachine`], so a public method of it would be API. This trait is not.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use zmesh_replica::digest::PartDigests;

use crate::LogMachine;
use crate::changes::TopicPosition;
use crate::copy::digest::RecordDigest;
use crate::copy::sending::TopicPlan;
use crate::subjects::IndexPager;
use crate::wal::Disk;

/// Each method without a description is the private one of the same name.
pub trait HostedLog {
    /// An empty machine that pages its subject indexes out to a file in `dir`.
    fn paging_to(disk: Arc<dyn Disk>, dir: PathBuf) -> Self;
    fn copied_names(&self) -> impl Iterator<Item = &Bytes>;
    fn plan(&self, name: &Bytes, position: Option<&TopicPosition>) -> TopicPlan;
    fn plans_since<'a>(&'a self, cut: &'a Self) -> impl Iterator<Item = TopicPlan>;
    fn digest<'a>(&'a self, name: &'a Bytes, digests: &mut PartDigests)
    -> Option<RecordDigest<'a>>;
}

impl HostedLog for LogMachine {
    fn paging_to(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self::with_pager(IndexPager::new(disk, dir))
    }

    fn copied_names(&self) -> impl Iterator<Item = &Bytes> {
        self.copied_names()
    }

    fn plan(&self, name: &Bytes, position: Option<&TopicPosition>) -> TopicPlan {
        self.plan(name, position)
    }

    fn plans_since<'a>(&'a self, cut: &'a Self) -> impl Iterator<Item = TopicPlan> {
        self.plans_since(cut)
    }

    fn digest<'a>(
        &'a self,
        name: &'a Bytes,
        digests: &mut PartDigests,
    ) -> Option<RecordDigest<'a>> {
        self.digest(name, digests)
    }
}
