//! How each kind of client uses each verb, as the identity `app`.

use std::io::{Read, Write};

use zmesh::access::Verb;
use zmesh::kv::Kv;
use zmesh::log::{Log, ReadLimits, Record};

use super::{Wire, World, bearer, echo};

/// The result of an operation, or `None` if the protocol has none for the verb.
pub(super) type Attempt = Option<Result<(), String>>;

/// The error of an operation that had no effect, where the protocol cannot say why.
pub(super) const SILENT: &str = "nothing arrived";

fn unless(is_error: bool, reply: String) -> Result<(), String> {
    if is_error { Err(reply) } else { Ok(()) }
}

pub(super) fn http(world: &World, verb: Verb, name: &str) -> Attempt {
    let (request, body) = match verb {
        Verb::Call => (format!("POST /v1/calls/{name}"), "1"),
        Verb::Serve => return None,
        Verb::Publish => (format!("POST /v1/publications/{name}"), "1"),
        Verb::Subscribe => (format!("GET /v1/publications/{name}"), ""),
        Verb::Read => (format!("GET /v1/keys/{name}"), ""),
        Verb::Write => (format!("PUT /v1/keys/{name}"), "1"),
        Verb::Append => (format!("POST /v1/topics/{name}/records"), "1"),
        Verb::Consume => (format!("GET /v1/topics/{name}/records"), ""),
        Verb::Manage => (format!("DELETE /v1/topics/{name}/groups/g"), ""),
    };
    let mut wire = world.http(&request, &bearer("app"), body);
    let status = wire.line();
    Some(if status.starts_with("HTTP/1.0 2") { Ok(()) } else { Err(status + &wire.rest()) })
}

pub(super) fn redis(world: &World, verb: Verb, name: &str) -> Attempt {
    let command = match verb {
        Verb::Call | Verb::Serve => return None,
        Verb::Publish => format!("PUBLISH {name} 1"),
        Verb::Subscribe => format!("SUBSCRIBE {name}"),
        Verb::Read => format!("GET {name}"),
        Verb::Write => format!("SET {name} 1"),
        Verb::Append => format!("XADD zmesh:{name} * value 1"),
        Verb::Consume => format!("XRANGE zmesh:{name} - +"),
        Verb::Manage => format!("XTRIM zmesh:{name} MAXLEN 0"),
    };
    let reply = world.redis("app").command(&command);
    Some(unless(reply.starts_with('-'), reply))
}

pub(super) fn nats(world: &World, verb: Verb, name: &str) -> Attempt {
    let operations = match verb {
        Verb::Call => format!("SUB _INBOX.a.* 1|PUB {name} _INBOX.a.1 1|1|"),
        Verb::Serve => format!("SUB {name} workers 1|"),
        Verb::Publish => format!("PUB {name} 1|1|"),
        Verb::Subscribe => format!("SUB {name} 1|"),
        Verb::Read | Verb::Write | Verb::Append | Verb::Consume | Verb::Manage => return None,
    };
    let mut wire = world.nats("app");
    let received = wire.flush(&operations);
    if verb == Verb::Call && received.is_empty() {
        assert_eq!(wire.line(), "MSG _INBOX.a.1 1 1");
    }
    if verb == Verb::Serve {
        return Some(is_called(world, name, || answer_nats(&mut wire)));
    }
    Some(unless(received.contains("-ERR"), received))
}

fn answer_nats(wire: &mut Wire) {
    if let ["MSG", _, _, reply, _] = wire.flush("").split(' ').collect::<Vec<_>>()[..] {
        assert_eq!(wire.flush(&format!("PUB {reply} 1|1|")), "");
    }
}

/// Calls a subject from the node with the ports, and runs `answer` until the call has ended.
fn is_called(world: &World, name: &str, mut answer: impl FnMut()) -> Result<(), String> {
    if !world.edge.is_served(name, None) {
        return Err(SILENT.to_owned());
    }
    let node = world.edge.clone();
    let name = name.to_owned();
    let call = world.runtime.spawn(async move { node.call::<_, u64>(&name, &1).await });
    world.until("the call has ended", || {
        answer();
        call.is_finished().then_some(())
    });
    world.run(call).unwrap().map(drop).map_err(|error| error.to_string())
}

pub(super) fn zeromq(world: &World, verb: Verb, name: &str) -> Attempt {
    let frames: &[&str] = match verb {
        Verb::Call => &[name, "1"],
        Verb::Serve => return Some(serve_by_zeromq(world, name)),
        Verb::Publish => &["zmesh.publish", name, "1"],
        Verb::Subscribe => return Some(subscribe_by_zeromq(world, name)),
        Verb::Read => &["zmesh.kv.get", name],
        Verb::Write => &["zmesh.kv.set", name, "1"],
        Verb::Append => &["zmesh.log.append", name, "1"],
        Verb::Consume => &["zmesh.log.read", name, "first"],
        Verb::Manage => return None,
    };
    let socket = world.zeromq(zmq::REQ);
    socket.send_multipart(frames, 0).unwrap();
    let reply = String::from_utf8(socket.recv_multipart(0).unwrap().join(&b'|')).unwrap();
    Some(unless(!reply.starts_with("OK"), reply))
}

fn serve_by_zeromq(world: &World, name: &str) -> Result<(), String> {
    let denials = world.denials();
    let socket = world.zeromq(zmq::REP);
    let answer = |flags| {
        let Ok(request) = socket.recv_multipart(flags) else { return };
        socket.send(if request[0] == b"zmesh.subjects" { name } else { "1" }, 0).unwrap();
    };
    answer(0);
    while !world.edge.is_served(name, None) && world.denials() == denials {
        world.run(async { tokio::time::sleep(std::time::Duration::from_millis(5)).await });
    }
    is_called(world, name, || answer(zmq::DONTWAIT))
}

/// The socket may always receive `u.end`, which shows that the message before it is not coming.
fn subscribe_by_zeromq(world: &World, name: &str) -> Result<(), String> {
    let socket = world.zeromq(zmq::SUB);
    socket.set_subscribe(b"").unwrap();
    let publish = |subject: &str| world.run(world.edge.publish(subject, &1)).unwrap();
    let has_received = (0..1_000).any(|_| {
        publish("u.start");
        socket.poll(zmq::POLLIN, 50).unwrap() > 0
    });
    assert!(has_received);
    publish(name);
    publish("u.end");
    let mut subjects = std::iter::repeat_with(|| socket.recv_multipart(0).unwrap().remove(0));
    let first = subjects.find(|subject| subject != b"u.start").unwrap();
    unless(first == b"u.end", SILENT.to_owned())
}

pub(super) fn plain_kv(world: &World, verb: Verb, name: &str) -> Attempt {
    let (command, texts): (u8, &[&str]) = match verb {
        Verb::Read => (0, &[name]),
        Verb::Write => (1, &[name, "1"]),
        Verb::Call | Verb::Serve | Verb::Publish | Verb::Subscribe => return None,
        Verb::Append | Verb::Consume | Verb::Manage => return None,
    };
    let mut request = vec![0, 0, 0, 0, command];
    for text in texts {
        request.extend(u32::try_from(text.len()).unwrap().to_be_bytes());
        request.extend(text.as_bytes());
    }
    let reply = exchange(world.dial("kv"), &request);
    Some(unless(reply[1] != b'0', String::from_utf8_lossy(&reply).into_owned()))
}

pub(super) fn plain_log(world: &World, verb: Verb) -> Attempt {
    let request: &[u8] = match verb {
        Verb::Append => b"\x0a\0\0\0\x01\xff\xff\xff\xff\x01\0\0\0v",
        Verb::Consume => b"\x09\0\0\0\x03\0\0\0\0\0\0\0\0",
        Verb::Call | Verb::Serve | Verb::Publish | Verb::Subscribe => return None,
        Verb::Read | Verb::Write | Verb::Manage => return None,
    };
    let reply = exchange(world.dial("log"), request);
    Some(unless(reply[4] == 0xff, String::from_utf8_lossy(&reply).into_owned()))
}

/// Returns the reply to a binary request.
fn exchange(Wire(mut stream): Wire, request: &[u8]) -> Vec<u8> {
    stream.get_mut().write_all(request).unwrap();
    let mut reply = vec![0];
    stream.read_exact(&mut reply).unwrap();
    stream.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    stream.read_to_end(&mut reply).unwrap();
    reply
}

pub(super) fn rust(world: &World, verb: Verb, name: &str) -> Attempt {
    macro_rules! outcome {
        ($result:expr) => {
            $result.map(drop).map_err(|error| format!("{}: {error}", error.code()))
        };
    }
    let node = world.app();
    Some(world.run(async {
        let kv = Kv::new(&node);
        let topic = Log::new(&node).topic(name);
        match verb {
            Verb::Call => outcome!(node.call::<_, u64>(name, &1).await),
            Verb::Serve => {
                node.serve(name, echo).unwrap();
                outcome!(world.member.request::<_, u64>(node.id().clone(), name, &1).await)
            }
            Verb::Publish => outcome!(node.publish(name, &1).await),
            Verb::Subscribe => outcome!(node.subscribe(name).await),
            Verb::Read => outcome!(kv.get(name.to_owned()).await),
            Verb::Write => outcome!(kv.set(name.to_owned(), "1").await),
            Verb::Append => outcome!(topic.append(Record::new("1")).await),
            Verb::Consume => outcome!(topic.read(0, ReadLimits::default()).await),
            Verb::Manage => outcome!(topic.trim(1).await),
        }
    }))
}
