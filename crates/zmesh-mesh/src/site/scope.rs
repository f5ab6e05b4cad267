//! Which advertised addresses mean the same in two sites.
//!
//! A private address of another site is unreachable at best. At worst it belongs to an unrelated
//! machine in this site's own network.
//!
//! Pure: names are judged by their form, and never resolved.

use std::net::IpAddr;

use zmesh_transport::transport::Address;

/// Top-level domains that are resolved only within one network.
const PRIVATE_DOMAINS: [&str; 7] =
    ["arpa", "corp", "home", "internal", "lan", "local", "localdomain"];

/// Whether a node that reaches its hub at `hub` may dial `address`, which that hub advertises:
/// the address is public, or on the same private network as the hub.
pub(super) fn is_shared(address: &Address, hub: &Address) -> bool {
    if address.is_local() {
        return hub.is_local();
    }
    let Some(host) = host_of(address) else { return false };
    let hub = host_of(hub).unwrap_or_default();
    match ip_of(&host) {
        Some(ip) => !is_private(ip) || ip_of(&hub).is_some_and(|hub| is_same_subnet(ip, hub)),
        None if address.has_zone() => false,
        None => {
            let domain = |name: &str| name.split_once('.').map(|(_, domain)| domain.to_owned());
            let top = host.rsplit_once('.').map(|(_, top)| top);
            top.is_some_and(|top| !PRIVATE_DOMAINS.contains(&top))
                || ip_of(&hub).is_none() && domain(&host) == domain(&hub)
        }
    }
}

fn host_of(address: &Address) -> Option<String> {
    match address {
        Address::Inproc { .. } | Address::Ipc { .. } => None,
        Address::Tcp { host, .. } => Some(host.trim_end_matches('.').to_ascii_lowercase()),
    }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            let is_carrier_nat = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_private() || ip.is_link_local() || ip.is_unspecified() || is_carrier_nat
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local() || ip.is_unspecified(),
    }
}

/// Assumes the most common subnet sizes, /24 and /64.
fn is_same_subnet(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.octets()[..3] == other.octets()[..3],
        (IpAddr::V6(one), IpAddr::V6(other)) => one.octets()[..8] == other.octets()[..8],
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_address_is_shared_only_on_the_hubs_own_network() {
        for (host, hub, expected) in [
            ("203.0.113.7", "10.0.0.1", true),
            ("10.0.0.2", "10.0.0.1", true),
            ("10.0.1.2", "10.0.0.1", false),
            ("192.168.1.10", "203.0.113.7", false),
            ("192.168.1.10", "hub.example.com", false),
            ("100.64.0.9", "203.0.113.7", false),
            ("::ffff:192.168.1.10", "10.0.0.1", false),
            ("fd00::2", "fd00::1", true),
            ("fd00::2", "2001:db8::1", false),
            ("fe80::1%eth0", "hub", false),
            ("127.0.0.1", "127.0.0.1", true),
            ("localhost", "10.0.0.1", false),
            ("shop.example.net", "10.0.0.1", true),
            ("till", "hub.example.com", false),
            ("till.local", "hub.example.com", false),
            ("api", "hub", true),
            ("api.zmesh.internal", "hub.zmesh.internal", true),
        ] {
            let is_shared = is_shared(&Address::tcp(host, 7700), &Address::tcp(hub, 7700));
            assert_eq!(is_shared, expected, "{host} from {hub}");
        }
    }
}
