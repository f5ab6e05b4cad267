//! The etcd client: gRPC over HTTP/2, like the official clients. Slots share connections, with one
//! stream per call.

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::Request;

use super::cases::{Operation, VALUE, batch_keys, key_name};
use super::connection::Endpoint;

#[derive(Clone)]
pub(crate) struct Slot(SendRequest<Bytes>);

impl Slot {
    pub(crate) async fn connect(server: &Endpoint) -> Option<Self> {
        let stream = server.secure(server.dial().await?, Some(b"h2")).await?;
        let (sender, connection) = h2::client::handshake(stream).await.ok()?;
        tokio::spawn(connection);
        Some(Self(sender))
    }

    /// A batch is a transaction without conditions.
    pub(crate) async fn run(&self, operation: Operation, mut key: impl FnMut() -> u64) {
        let reads = operation.reads();
        let request = |key: &str| {
            let mut message = BytesMut::new();
            put_field(1, key.as_bytes(), &mut message);
            if !reads {
                put_field(2, &VALUE, &mut message);
            }
            message
        };
        let (path, message) = if matches!(operation, Operation::GetMany | Operation::SetMany) {
            let mut message = BytesMut::new();
            for key in batch_keys(key) {
                let mut step = BytesMut::new();
                put_field(if reads { 1 } else { 2 }, &request(&key), &mut step);
                put_field(2, &step, &mut message);
            }
            ("Txn", message)
        } else {
            (if reads { "Range" } else { "Put" }, request(&key_name(key())))
        };
        let reply = self.call(&format!("/etcdserverpb.KV/{path}"), &message).await.unwrap();
        assert!(!reads || reply.len() > operation.count() * VALUE.len(), "a key is missing");
    }

    /// Whether this member is the leader. `None` if there is no leader.
    pub(crate) async fn leads(&self) -> Option<bool> {
        let status = self.call("/etcdserverpb.Maintenance/Status", &[]).await?;
        let mut own = None;
        let mut leader = None;
        for (number, value) in Fields(&status) {
            match (number, value) {
                (1, Value::Bytes(header)) => {
                    own = Fields(header).find(|(number, _)| *number == 2).map(|(_, id)| id);
                }
                (4, id) => leader = Some(id),
                _ => {}
            }
        }
        leader.map(|leader| Some(leader) == own)
    }

    /// Makes a unary call. Returns `None` if it fails.
    async fn call(&self, path: &str, message: &[u8]) -> Option<Bytes> {
        let request = Request::post(format!("http://etcd{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .unwrap();
        let mut sender = self.0.clone().ready().await.ok()?;
        let (response, mut body) = sender.send_request(request, false).ok()?;
        let mut framed = BytesMut::with_capacity(5 + message.len());
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.len()).unwrap());
        framed.put_slice(message);
        body.send_data(framed.freeze(), true).ok()?;
        let mut body = response.await.ok()?.into_body();
        let mut reply = BytesMut::new();
        while let Some(part) = body.data().await {
            let part = part.ok()?;
            body.flow_control().release_capacity(part.len()).ok()?;
            reply.extend_from_slice(&part);
        }
        let trailers = body.trailers().await.ok()??;
        let is_ok = trailers.get("grpc-status").is_some_and(|status| status == "0");
        (is_ok && reply.len() >= 5).then(|| reply.split_off(5).freeze())
    }
}

fn put_field(number: u8, bytes: &[u8], message: &mut BytesMut) {
    message.put_u8(number << 3 | 2);
    // Keys and values are short enough for a varint length of at most two bytes.
    match u8::try_from(bytes.len()).expect("less than 256 bytes") {
        length @ 0x80.. => message.put_slice(&[length, 1]),
        length => message.put_u8(length),
    }
    message.put_slice(bytes);
}

/// Iterates over the varint and length-delimited fields of a Protocol Buffers message.
struct Fields<'a>(&'a [u8]);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl Fields<'_> {
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = (u64, Value<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let tag = self.number()?;
        let value = match tag & 7 {
            0 => Value::Number(self.number()?),
            2 => {
                let length = usize::try_from(self.number()?).ok()?;
                let (bytes, rest) = self.0.split_at_checked(length)?;
                self.0 = rest;
                Value::Bytes(bytes)
            }
            other => panic!("unexpected wire type {other} from etcd"),
        };
        Some((tag >> 3, value))
    }
}
