//! Keys as clients see them, each made of [rows](crate::rows): [`view`] reads them, and [`keyspace`]
//! changes them.

pub(crate) mod chunked;
pub(crate) mod elements;
pub(crate) mod expiry;
pub(crate) mod keyspace;
pub(crate) mod loading;
pub(crate) mod purge;
pub(crate) mod view;
