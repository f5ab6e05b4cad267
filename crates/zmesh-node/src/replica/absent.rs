//! Placeholder for the local replica in builds without the `replica` feature.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::ack::Applied;

use super::operation::{Operation, Response};
use crate::node::{HandlerError, Node};

/// An uninhabited type, so that client code is the same in both builds.
#[derive(Clone, Debug)]
pub(crate) enum Replica {}

impl Replica {
    pub(crate) fn cluster(&self) -> Option<Uuid> {
        match *self {}
    }

    pub(crate) fn agreed_level(&self) -> u32 {
        match *self {}
    }

    pub(crate) fn announced_applied(&self) -> u64 {
        match *self {}
    }

    pub(crate) async fn operate(
        &self,
        _node: &Node,
        _name: &'static str,
        _operation: Operation,
        _bytes: Bytes,
        _timeout: Duration,
    ) -> Result<Response, HandlerError> {
        match *self {}
    }

    pub(crate) async fn send(
        &self,
        _node: &Node,
        _name: &'static str,
        _bytes: Bytes,
    ) -> Result<(), HandlerError> {
        match *self {}
    }

    pub(crate) async fn wait_as(
        &self,
        _node: &Node,
        _query: Bytes,
        _timeout: Duration,
    ) -> Result<Applied, HandlerError> {
        match *self {}
    }
}
