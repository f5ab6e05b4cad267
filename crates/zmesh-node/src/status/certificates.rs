//! The TLS certificates of a node's ports, for its status and its metrics.
//!
//! Pure, apart from reading the node's clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use zmesh_mesh::internals::*;
use zmesh_protocol::access::expiry::{NOTICE, rounded};

use crate::Node;

/// The certificate that a port presents.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub struct CertificateStatus {
    /// The port, such as `http` or `redis`.
    pub port: String,
    /// The seconds until the first certificate of its chain expires; negative if one has.
    pub seconds: i64,
}

/// Each port with TLS, and the expiry of its certificate.
#[derive(Debug, Default)]
pub(super) struct PortCertificates(Mutex<Vec<(&'static str, Weak<AtomicU64>)>>);

/// Reports a port's certificate for as long as `expiry` exists. That is in seconds since the Unix
/// epoch, or 0 if it is unknown.
pub fn report_certificate(node: &Node, port: &'static str, expiry: &Arc<AtomicU64>) {
    if let Some(all) = node.attached::<PortCertificates>() {
        let mut all = all.0.lock();
        all.retain(|(_, expiry)| expiry.strong_count() > 0);
        all.push((port, Arc::downgrade(expiry)));
    }
}

impl CertificateStatus {
    /// Whether it expires within a week, or has expired.
    pub const fn is_expiring(&self) -> bool {
        self.seconds < NOTICE.as_secs().cast_signed()
    }

    /// The time that is left, as rounded text such as `6days 3h`.
    pub fn time_left(&self) -> String {
        rounded(u64::try_from(self.seconds).unwrap_or(0))
    }

    /// For each kind of port, the certificate that expires first.
    pub(super) fn of(node: &Node) -> Vec<Self> {
        let Some(all) = node.attached::<PortCertificates>() else { return Vec::new() };
        let now = (node.wall().unix_ms() / 1_000).cast_signed();
        let status = |(port, expiry): &(&str, Weak<AtomicU64>)| {
            let expiry = expiry.upgrade()?.load(Ordering::Relaxed).cast_signed();
            (expiry > 0).then(|| Self { port: (*port).to_owned(), seconds: expiry - now })
        };
        let mut found = Vec::from_iter(all.0.lock().iter().filter_map(status));
        found.sort();
        found.dedup_by(|later, first| later.port == first.port);
        found
    }
}
