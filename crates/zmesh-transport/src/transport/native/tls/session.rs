//! One end of a TLS connection, with its records in both directions.
//!
//! It uses the unbuffered interface of rustls, because the buffered one reads 4 KiB at a time.
//!
//! Invariant: between calls, `incoming` holds no complete record that could be processed.

use bytes::{Buf, BytesMut};
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};

use super::Failure;

/// The rustls connection of either end.
pub(super) enum TlsSide {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// A TLS connection.
pub(crate) struct Session {
    side: TlsSide,
    incoming: BytesMut,
    outgoing: BytesMut,
    is_ready: bool,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("is_ready", &self.is_ready).finish_non_exhaustive()
    }
}

/// What a step of rustls has led to.
enum TlsProgress {
    /// There may be another step.
    Stepped,
    /// The handshake needs more bytes from the peer.
    Blocked,
    /// The handshake is complete, and all data is processed.
    Done,
}

impl Session {
    pub(super) fn new(side: TlsSide) -> Self {
        Self { side, incoming: BytesMut::new(), outgoing: BytesMut::new(), is_ready: false }
    }

    /// Whether the handshake is complete.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// The bytes from the peer that are not yet processed.
    pub(crate) fn incoming(&mut self) -> &mut BytesMut {
        &mut self.incoming
    }

    /// The bytes to send to the peer.
    pub(crate) fn outgoing(&mut self) -> &mut BytesMut {
        &mut self.outgoing
    }

    /// Whether there is nothing to send to the peer.
    pub(crate) fn is_drained(&self) -> bool {
        self.outgoing.is_empty()
    }

    /// Advances the handshake, decrypts all complete records into `received`, and encrypts `data`,
    /// which must be empty until the session [is ready](Self::is_ready).
    pub(crate) fn process(&mut self, data: &[u8], received: &mut BytesMut) -> Result<(), Failure> {
        let Self { side, incoming, outgoing, is_ready } = self;
        loop {
            let (used, progress) = match side {
                TlsSide::Client(tls) => {
                    step(tls.process_tls_records(incoming), data, received, outgoing)
                }
                TlsSide::Server(tls) => {
                    step(tls.process_tls_records(incoming), data, received, outgoing)
                }
            }?;
            incoming.advance(used);
            match progress {
                TlsProgress::Stepped => {}
                TlsProgress::Blocked => return Ok(()),
                TlsProgress::Done => {
                    *is_ready = true;
                    return Ok(());
                }
            }
        }
    }
}

/// Does what rustls asks for. Also returns how many incoming bytes it has used.
fn step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    data: &[u8],
    received: &mut BytesMut,
    outgoing: &mut BytesMut,
) -> Result<(usize, TlsProgress), Failure> {
    let mut used = status.discard;
    let progress = match status.state? {
        ConnectionState::ReadTraffic(mut traffic) => {
            while let Some(record) = traffic.next_record().transpose()? {
                received.extend_from_slice(record.payload);
                used += record.discard;
            }
            TlsProgress::Stepped
        }
        ConnectionState::WriteTraffic(mut traffic) => {
            // An attempt without enough space tells how much is needed. That can grow once, when
            // the attempt finds that the traffic keys are due for an update.
            let start = outgoing.len();
            while let Err(error) = traffic.encrypt(data, &mut outgoing[start..]) {
                let EncryptError::InsufficientSize(needed) = error else {
                    return Err(failure(error));
                };
                outgoing.resize(start + needed.required_size, 0);
            }
            TlsProgress::Done
        }
        ConnectionState::EncodeTlsData(mut message) => {
            if let Err(EncodeError::InsufficientSize(needed)) = message.encode(&mut []) {
                let start = outgoing.len();
                outgoing.resize(start + needed.required_size, 0);
                message.encode(&mut outgoing[start..]).map_err(failure)?;
            }
            TlsProgress::Stepped
        }
        ConnectionState::TransmitTlsData(messages) => {
            messages.done();
            TlsProgress::Stepped
        }
        ConnectionState::BlockedHandshake => TlsProgress::Blocked,
        ConnectionState::Closed
        | ConnectionState::PeerClosed
        | ConnectionState::ReadEarlyData(_)
        | _ => return Err(failure("the peer ended the session")),
    };
    Ok((used, progress))
}

fn failure(reason: impl ToString) -> Failure {
    Failure(reason.to_string())
}
