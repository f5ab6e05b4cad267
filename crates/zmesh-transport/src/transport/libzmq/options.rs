//! Shell: All libzmq socket options, in one place.
//!
//! libzmq's defaults do not suit a mesh: it lingers forever, queues for disconnected peers, does
//! not limit message size, waits thirty seconds for a handshake and does not back off.
//!
//! libzmq aborts the process in two situations, which these options avoid. Both begin when a receive
//! queue is full, so that libzmq stops reading from the connection:
//!
//! - If the connection then fails, the timer of a ZMTP heartbeat writes to it (libzmq issue 4767). So
//!   heartbeats stay off. The mesh's own pings and TCP keepalive detect a dead connection. A peer's
//!   ping can do the same, which `zmesh-libzmq/unity.sh` prevents.
//! - If the queue outlives the connection, the next connection is told to resume reading although it
//!   has never stopped (issue 3937). With `ZMQ_IMMEDIATE`, each connection has a queue of its own.

use crate::keys::{KeyPair, PublicKey};
use crate::transport::listening::BACKLOG;
use crate::transport::{IdleTimeout, Options, RoutingId};

/// TCP connect timeout.
const CONNECT_TIMEOUT_MS: i32 = 3_000;
/// ZMTP handshake timeout, so that idle connections do not pile up.
const HANDSHAKE_MS: i32 = 3_000;
/// The initial reconnect delay.
pub(super) const RECONNECT_MS: i32 = 100;
/// The maximum reconnect delay.
pub(super) const RECONNECT_MAX_MS: i32 = 1_000;
/// Bytes that CURVE adds to a message: command name, nonce, authentication tag and flags.
const CURVE_BYTES: usize = 8 + 8 + 16 + 1;
/// The ZAP authentication domain. Without one, libzmq sends no ZAP requests.
const ZAP_DOMAIN: &str = "zmesh";
/// TCP keepalive: seconds between probes, probes.
const KEEPALIVE: (i32, i32) = (5, 3);
/// The most idle seconds before the first probe that Linux accepts.
const KEEPALIVE_IDLE_MAX: i32 = 32_767;

/// What all sockets of a transport have in common.
#[derive(Clone, Copy, Debug)]
pub(super) struct ZmqSettings {
    pub(super) limits: Options,
    /// How long a connection may be silent before TCP keepalive probes it.
    pub(super) idle_timeout: IdleTimeout,
}

impl From<Options> for ZmqSettings {
    fn from(limits: Options) -> Self {
        Self { limits, idle_timeout: IdleTimeout::MIN }
    }
}

/// What a socket is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum SocketPurpose {
    /// A DEALER with this routing id.
    Dialer(RoutingId),
    /// A ROUTER.
    Listener,
}

/// The security mechanism of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mechanism<'a> {
    /// No authentication or encryption.
    Null,
    /// CURVE client, with the local key pair and the listener's expected public key.
    CurveDialer(&'a KeyPair, PublicKey),
    /// CURVE server with the local key pair; accepts only allowed keys.
    CurveListener(&'a KeyPair),
}

/// Sets the options of `socket`; they take effect at the next bind or connect.
pub(super) fn configure(
    socket: &::zmq::Socket,
    role: SocketPurpose,
    mechanism: Mechanism<'_>,
    options: &ZmqSettings,
) -> ::zmq::Result<()> {
    authenticate(socket, mechanism)?;
    // Zero would mean "no limit" to libzmq.
    let queue = i32::try_from(options.limits.queue_messages_max.max(1)).unwrap_or(i32::MAX);
    let idle_ms = i32::try_from(options.idle_timeout.duration().as_millis()).unwrap_or(i32::MAX);
    let (interval, count) = KEEPALIVE;
    socket.set_linger(0)?;
    socket.set_sndhwm(queue)?;
    socket.set_rcvhwm(queue)?;
    // libzmq's limit applies to the encrypted size. The decrypted size is checked on receipt.
    let extra = if matches!(mechanism, Mechanism::Null) { 0 } else { CURVE_BYTES };
    let bytes_max = options.limits.message_bytes_max.saturating_add(extra);
    socket.set_maxmsgsize(i64::try_from(bytes_max).unwrap_or(i64::MAX))?;
    socket.set_handshake_ivl(HANDSHAKE_MS)?;
    socket.set_reconnect_ivl(RECONNECT_MS)?;
    socket.set_reconnect_ivl_max(RECONNECT_MAX_MS)?;
    socket.set_connect_timeout(CONNECT_TIMEOUT_MS)?;
    socket.set_tcp_keepalive(1)?;
    socket.set_tcp_keepalive_idle((idle_ms / 1_000).min(KEEPALIVE_IDLE_MAX))?;
    socket.set_tcp_keepalive_intvl(interval)?;
    socket.set_tcp_keepalive_cnt(count)?;
    socket.set_ipv6(true)?;
    socket.set_backlog(BACKLOG)?;
    match role {
        SocketPurpose::Dialer(routing_id) => {
            // Queue only for connected peers, so that nothing is delivered late.
            socket.set_immediate(true)?;
            socket.set_identity(&routing_id.0)
        }
        SocketPurpose::Listener => {
            // An unknown or full route is an error and not a silent loss.
            socket.set_router_mandatory(true)?;
            socket.set_router_handover(false)
        }
    }
}

fn authenticate(socket: &::zmq::Socket, mechanism: Mechanism<'_>) -> ::zmq::Result<()> {
    let set = |pair: &KeyPair| {
        socket.set_curve_publickey(pair.public().as_bytes())?;
        socket.set_curve_secretkey(&*zeroize::Zeroizing::new(pair.secret().to_bytes()))
    };
    match mechanism {
        Mechanism::Null => Ok(()),
        Mechanism::CurveDialer(pair, server) => {
            set(pair)?;
            socket.set_curve_serverkey(server.as_bytes())
        }
        Mechanism::CurveListener(pair) => {
            socket.set_zap_domain(ZAP_DOMAIN)?;
            socket.set_curve_server(true)?;
            set(pair)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Incarnation;

    /// A setter may be a no-op in a reduced build of libzmq, so each option is read back.
    #[test]
    fn every_option_reads_back() {
        let options = Options { queue_messages_max: 77, message_bytes_max: 12_345 }.into();
        let context = ::zmq::Context::new();
        let routing_id = RoutingId::new(Incarnation(9), 3);
        let dealer = context.socket(::zmq::DEALER).unwrap();
        configure(&dealer, SocketPurpose::Dialer(routing_id), Mechanism::Null, &options).unwrap();
        assert!(dealer.is_immediate().unwrap());
        assert_eq!(dealer.get_identity().unwrap(), routing_id.0);
        let router = context.socket(::zmq::ROUTER).unwrap();
        configure(&router, SocketPurpose::Listener, Mechanism::Null, &options).unwrap();
        for socket in [&dealer, &router] {
            let read = [
                (socket.get_linger(), 0),
                (socket.get_sndhwm(), 77),
                (socket.get_rcvhwm(), 77),
                (socket.get_handshake_ivl(), 3_000),
                (socket.get_heartbeat_ivl(), 0),
                (socket.get_reconnect_ivl(), 100),
                (socket.get_reconnect_ivl_max(), 1_000),
                (socket.get_connect_timeout(), 3_000),
                (socket.get_tcp_keepalive(), 1),
                (socket.get_tcp_keepalive_idle(), 10),
                (socket.get_tcp_keepalive_intvl(), 5),
                (socket.get_tcp_keepalive_cnt(), 3),
                (socket.get_backlog(), 4_096),
            ];
            for (number, (value, expected)) in read.into_iter().enumerate() {
                assert_eq!(value.unwrap(), expected, "option {number}");
            }
            assert_eq!(socket.get_maxmsgsize().unwrap(), 12_345);
            assert!(socket.is_ipv6().unwrap());
        }
    }

    #[test]
    fn keepalive_follows_the_idle_timeout() {
        for (seconds, expected) in [(3, 10), (60, 60), (u64::MAX, KEEPALIVE_IDLE_MAX)] {
            let socket = ::zmq::Context::new().socket(::zmq::ROUTER).unwrap();
            let idle_timeout = IdleTimeout::at_least(std::time::Duration::from_secs(seconds));
            let options = ZmqSettings { limits: Options::default(), idle_timeout };
            configure(&socket, SocketPurpose::Listener, Mechanism::Null, &options).unwrap();
            assert_eq!(socket.get_tcp_keepalive_idle(), Ok(expected), "{seconds} s");
        }
    }

    /// libzmq reads zero as "unlimited", which is not what a user who configures zero means.
    #[test]
    fn queue_limit_of_zero_does_not_mean_none() {
        let socket = ::zmq::Context::new().socket(::zmq::ROUTER).unwrap();
        let options = Options { queue_messages_max: 0, ..Options::default() }.into();
        configure(&socket, SocketPurpose::Listener, Mechanism::Null, &options).unwrap();
        assert_eq!(socket.get_sndhwm().unwrap(), 1);
    }

    #[test]
    fn keys_read_back() {
        let pair = KeyPair::from_secret(&[7; 32]).unwrap();
        let server = KeyPair::from_secret(&[8; 32]).unwrap().public();
        let context = ::zmq::Context::new();
        let dealer = context.socket(::zmq::DEALER).unwrap();
        let role = SocketPurpose::Dialer(RoutingId::new(Incarnation(9), 3));
        configure(&dealer, role, Mechanism::CurveDialer(&pair, server), &Options::default().into())
            .unwrap();
        assert_eq!(dealer.get_curve_serverkey().unwrap(), server.as_bytes());
        assert_eq!(dealer.get_mechanism().unwrap(), ::zmq::Mechanism::ZMQ_CURVE);
        let router = context.socket(::zmq::ROUTER).unwrap();
        let mechanism = Mechanism::CurveListener(&pair);
        configure(&router, SocketPurpose::Listener, mechanism, &Options::default().into()).unwrap();
        assert!(router.is_curve_server().unwrap());
        assert_eq!(router.get_zap_domain().unwrap().unwrap(), ZAP_DOMAIN);
    }

    /// The timers, keepalive and CURVE depend on the patched build.
    #[test]
    fn libzmq_is_the_patched_one() {
        assert!(::zmq::version() >= (4, 3, 5));
        assert_eq!(::zmq::has("curve"), Some(true));
    }
}
