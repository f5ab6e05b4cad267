//! How a Redis port presents itself to its clients.
//!
//! Pure.

use crate::transport::Address;

/// How a Redis port reports an outage, and what it tells the clients of Sentinel.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RedisOptions {
    /// The TCP address that Sentinel clients get for this port. Its host may be a name, and the
    /// port number 0 stands for the port's own. The default is the address that the port listens on.
    pub advertise: Option<Address>,
    /// The master names that `SENTINEL MASTERS` lists, besides `mymaster` and the cluster's name.
    pub master_names: Vec<String>,
    /// Whether only the port that Sentinel names has the role `master`. The others still accept
    /// writes.
    pub has_one_primary: bool,
    /// Whether a command fails early in an outage, with `TRYAGAIN` or `UNCERTAIN`. Otherwise it
    /// waits, and then gets `LOADING` or a closed connection, which clients of Redis recover from.
    pub has_explicit_errors: bool,
}
