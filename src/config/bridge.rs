//! The settings of a bridge for unchanged ZeroMQ programs.
//!
//! Pure.

use zmesh_protocol::subject::Subject;

use crate::Address;

/// The types of socket that a bridge dials.
const SOCKET_TYPES: [&str; 6] = ["dealer", "pull", "push", "rep", "req", "router"];

/// One value of `ports.zmq_bind` or `ports.zmq_connect`.
#[derive(Debug)]
#[cfg_attr(not(feature = "tcp"), allow(dead_code, reason = "only the port reads every field"))]
pub(crate) struct BridgeSetting<'a> {
    pub(crate) subject: &'a str,
    /// The type of the socket, if the node dials it.
    pub(crate) dialed: Option<&'a str>,
    pub(crate) address: Address,
}

impl<'a> BridgeSetting<'a> {
    /// Reads `SUBJECT=ADDRESS`.
    pub(crate) fn bound(text: &'a str) -> Result<Self, String> {
        let form = "SUBJECT=ADDRESS, as in hello=127.0.0.1:5556";
        let (subject, address) = text.rsplit_once('=').ok_or_else(|| expected(text, form))?;
        let bridge = Self::new(subject, None, address, form)?;
        if bridge.address.key().is_some() {
            return Err(format!("{text:?} has a key, but the node binds it with its own"));
        }
        Ok(bridge)
    }

    /// Reads `SUBJECT=TYPE@ADDRESS`.
    pub(crate) fn dialed(text: &'a str) -> Result<Self, String> {
        let form = "SUBJECT=TYPE@ADDRESS, as in hello=rep@127.0.0.1:5556";
        let parts =
            text.rsplit_once('=').and_then(|(subject, it)| Some((subject, it.split_once('@')?)));
        let (subject, (socket, address)) = parts.ok_or_else(|| expected(text, form))?;
        if !SOCKET_TYPES.iter().any(|it| it.eq_ignore_ascii_case(socket)) {
            let all = SOCKET_TYPES.join(", ");
            return Err(expected(socket, &format!("the type of the program's socket: {all}")));
        }
        let bridge = Self::new(subject, Some(socket), address, form)?;
        if !bridge.address.is_dialable() {
            return Err(expected(address, "the host and the port that the program has bound"));
        }
        Ok(bridge)
    }

    fn new(
        subject: &'a str,
        dialed: Option<&'a str>,
        address: &str,
        form: &str,
    ) -> Result<Self, String> {
        let checked = Subject::new(subject).map_err(|error| format!("{subject:?}: {error}"))?;
        if checked.is_system() {
            return Err(format!("the subject {subject:?} is reserved for the system"));
        }
        let text = format!("tcp://{}", address.trim_start_matches("tcp://"));
        match text.parse() {
            Ok(parsed @ Address::Tcp { port: 1.., .. }) => {
                Ok(Self { subject, dialed, address: parsed })
            }
            Err(error) if address.contains('#') => Err(format!("{error}")),
            Ok(_) | Err(_) => Err(expected(address, &format!("a TCP host and port in {form}"))),
        }
    }
}

fn expected(text: &str, what: &str) -> String {
    format!("expected {what}, not {text:?}")
}
