//! Stands in for TLS in a build without it: no offer exists, so links stay with CURVE.

use bytes::BytesMut;

use super::{Failure, TlsEnd};

#[derive(Debug)]
pub(crate) enum TlsKeys {}

impl TlsKeys {
    pub(crate) fn generate() -> Option<Self> {
        None
    }

    pub(crate) fn key(&self) -> &[u8] {
        match *self {}
    }

    pub(crate) fn accept(self, _: TlsEnd, _: &[u8]) -> Result<Session, Failure> {
        match self {}
    }
}

#[derive(Debug)]
pub(crate) enum Session {}

impl Session {
    pub(crate) fn is_ready(&self) -> bool {
        match *self {}
    }

    pub(crate) fn incoming(&mut self) -> &mut BytesMut {
        match *self {}
    }

    pub(crate) fn outgoing(&mut self) -> &mut BytesMut {
        match *self {}
    }

    pub(crate) fn is_drained(&self) -> bool {
        match *self {}
    }

    pub(crate) fn process(&mut self, _: &[u8], _: &mut BytesMut) -> Result<(), Failure> {
        match *self {}
    }
}
