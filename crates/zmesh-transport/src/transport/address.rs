//! Addresses: `tcp://host:port`, `tcp://host:port#key`, `ipc://path`, `inproc://name`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use crate::keys::PublicKey;

/// Maximum length of an `ipc` path or `inproc` name; a Unix socket path holds 107 bytes.
const NAME_BYTES_MAX: usize = 107;

/// Where a node listens or can be dialed.
///
/// Port 0 or `*` means any free port, and host `*` means every interface; both are for binding
/// only. IPv6 addresses are written in brackets, and link-local ones may have a zone:
/// `[fe80::1%eth0]`. A `#` is followed by the listener's public key, which the listener must prove
/// it owns; links to such an address are encrypted. On Linux, an `ipc` name that starts with `@` is
/// an abstract socket and has no file.
///
/// # Examples
///
/// ```
/// # use zmesh_transport::transport as zmesh;
/// use zmesh::Address;
/// let address: Address = "tcp://[::1]:7001".parse()?;
/// assert_eq!(address.to_string(), "tcp://[::1]:7001");
/// assert!("tcp://::1:7001".parse::<Address>().is_err());
/// # Ok::<(), zmesh::InvalidAddress>(())
/// ```
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Address {
    /// Within one process (and one transport).
    Inproc {
        /// An arbitrary name.
        name: String,
    },
    /// A Unix socket.
    Ipc {
        /// The socket's path in the file system.
        path: String,
    },
    /// TCP.
    Tcp {
        /// A host name, an IPv4 or IPv6 address without brackets, or `*`.
        host: String,
        /// The port; 0 means any free port.
        port: u16,
        /// The listener's public key; `None` for unencrypted links.
        key: Option<PublicKey>,
    },
}

impl Address {
    /// A TCP address without a key.
    pub fn tcp(host: impl Into<String>, port: u16) -> Self {
        Self::Tcp { host: host.into(), port, key: None }
    }

    /// The listener's public key, if the address has one.
    pub const fn key(&self) -> Option<PublicKey> {
        match self {
            Self::Tcp { key, .. } => *key,
            Self::Inproc { .. } | Self::Ipc { .. } => None,
        }
    }

    /// The same address with the key replaced or removed. Only TCP addresses have keys.
    #[must_use]
    pub fn with_key(self, key: Option<PublicKey>) -> Self {
        match self {
            Self::Tcp { host, port, .. } => Self::Tcp { host, port, key },
            Self::Inproc { .. } | Self::Ipc { .. } => self,
        }
    }

    /// Whether peers can dial this address: it has no wildcard host or port.
    pub fn is_dialable(&self) -> bool {
        match self {
            Self::Tcp { host, port, .. } => {
                *port != 0
                    && host != "*"
                    && !host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
            }
            Self::Inproc { .. } | Self::Ipc { .. } => true,
        }
    }

    /// Whether the address has an IPv6 zone, which is meaningful only on this machine.
    pub fn has_zone(&self) -> bool {
        matches!(self, Self::Tcp { host, .. } if host.contains('%'))
    }

    /// Whether only this machine can reach the address.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp { host, .. } => {
                let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
                host.eq_ignore_ascii_case("localhost")
                    || host.parse::<IpAddr>().is_ok_and(is_loopback)
            }
            Self::Inproc { .. } | Self::Ipc { .. } => true,
        }
    }
}

impl FromStr for Address {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let error = |reason| InvalidAddress { address: text.into(), reason };
        let (scheme, rest) =
            text.split_once("://").ok_or_else(|| error("no scheme such as tcp://"))?;
        let scheme = scheme.to_ascii_lowercase();
        let name = || match rest.len() {
            0 => Err(error("the name is empty")),
            n if n > NAME_BYTES_MAX => Err(error("the name is longer than 107 bytes")),
            _ if rest.contains('\0') => Err(error("the name has a NUL byte")),
            1 if scheme == "ipc" && rest == "@" => Err(error("the name after @ is empty")),
            _ => Ok(rest.to_owned()),
        };
        match &*scheme {
            "inproc" => Ok(Self::Inproc { name: name()? }),
            "ipc" => Ok(Self::Ipc { path: name()? }),
            "tcp" => parse_tcp(rest).map_err(error),
            _ => Err(error("the scheme must be tcp, ipc or inproc")),
        }
    }
}

fn parse_tcp(rest: &str) -> Result<Address, &'static str> {
    let (host_port, key) = match rest.split_once('#') {
        Some((host_port, key)) => {
            let key =
                key.parse().map_err(|_| "# must be followed by a key of 64 hexadecimal digits")?;
            (host_port, Some(key))
        }
        None => (rest, None),
    };
    let (host, port) = host_port.rsplit_once(':').ok_or("no port")?;
    let port = match port {
        "*" => 0,
        number => number.parse().map_err(|_| "the port must be 0 to 65535 or *")?,
    };
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) if is_ipv6(host) => host,
        Some(_) => return Err("the host in brackets is not an IPv6 address"),
        None if host.contains(':') => return Err("an IPv6 address must be in brackets"),
        None if host.contains('%') => return Err("only an IPv6 address has a zone"),
        None => host,
    };
    let allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':' | '*' | '%');
    if host.is_empty() || host.len() > 253 || !host.chars().all(allowed) {
        Err("the host is empty, too long or has invalid characters")
    } else {
        Ok(Address::Tcp { host: plain(host), port, key })
    }
}

/// Whether `host` is an IPv6 address, optionally with a zone.
pub(super) fn is_ipv6(host: &str) -> bool {
    let (ip, zone) = host.split_once('%').unwrap_or((host, "-"));
    !zone.is_empty() && ip.parse::<Ipv6Addr>().is_ok()
}

/// Converts an IPv4-mapped IPv6 address, as dual-stack sockets report it, to plain IPv4.
fn plain(host: &str) -> String {
    let mapped = host.parse::<Ipv6Addr>().ok().and_then(|ip| ip.to_ipv4_mapped());
    mapped.map_or_else(|| host.to_owned(), |ip| ip.to_string())
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inproc { name } => write!(f, "inproc://{name}"),
            Self::Ipc { path } => write!(f, "ipc://{path}"),
            Self::Tcp { host, port, key } => {
                if host.contains(':') {
                    write!(f, "tcp://[{host}]:{port}")?;
                } else {
                    write!(f, "tcp://{host}:{port}")?;
                }
                key.map_or(Ok(()), |key| write!(f, "#{key}"))
            }
        }
    }
}

impl serde::Serialize for Address {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Address {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Why a string is not a valid address.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("invalid address {address:?}: {reason}")]
pub struct InvalidAddress {
    /// The rejected string.
    pub address: String,
    /// What is wrong with it.
    pub reason: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Realistic valid and invalid input.
    #[test]
    fn addresses_parse_or_fail_with_a_reason() {
        for good in [
            "tcp://127.0.0.1:7001",
            "tcp://[::1]:1",
            "tcp://[fe80::1%eth0.7]:1",
            "tcp://*:0",
            "ipc:///tmp/a",
            "ipc://@a",
            "inproc://a",
        ] {
            assert_eq!(good.parse::<Address>().unwrap().to_string(), good);
            let uppercase =
                good.replace("tcp", "TCP").replace("ipc", "Ipc").replace("inproc", "INPROC");
            assert_eq!(uppercase.parse::<Address>().unwrap().to_string(), good);
        }
        for (bad, reason) in [
            ("127.0.0.1:7001", "no scheme such as tcp://"),
            ("udp://a:1", "the scheme must be tcp, ipc or inproc"),
            ("tcp://localhost", "no port"),
            ("tcp://localhost:65536", "the port must be 0 to 65535 or *"),
            ("tcp://::1:7001", "an IPv6 address must be in brackets"),
            ("tcp://[a]:7001", "the host in brackets is not an IPv6 address"),
            ("tcp://[fe80::1%]:7001", "the host in brackets is not an IPv6 address"),
            ("tcp://10.0.0.1%eth0:7001", "only an IPv6 address has a zone"),
            ("ipc://", "the name is empty"),
            ("ipc://@", "the name after @ is empty"),
            ("tcp://a:1#12", "# must be followed by a key of 64 hexadecimal digits"),
            ("tcp://a#12:1", "# must be followed by a key of 64 hexadecimal digits"),
        ] {
            assert_eq!(bad.parse::<Address>().unwrap_err().reason, reason, "{bad}");
        }
    }

    #[test]
    fn key_follows_the_port() {
        let text = format!("tcp://[::1]:7001#{}", "0f".repeat(32));
        let address: Address = text.parse().unwrap();
        assert_eq!(address.to_string(), text);
        assert_eq!(address.with_key(None).to_string(), "tcp://[::1]:7001");
    }

    /// A wildcard is only for binding; peers that dialed it would connect to themselves.
    #[test]
    fn wildcards_are_not_dialable() {
        for (text, dialable) in [
            ("tcp://*:1", false),
            ("tcp://0.0.0.0:1", false),
            // What libzmq reports after binding to 0.0.0.0.
            ("tcp://[::ffff:0.0.0.0]:1", false),
            ("tcp://a:0", false),
            ("tcp://a:1", true),
        ] {
            assert_eq!(text.parse::<Address>().unwrap().is_dialable(), dialable, "{text}");
        }
    }
}
