//! `zmesh serve --zmq`, and plain sockets at the mesh address. `tests/api/zeromq.rs` tests the
//! protocol.

use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::until;

use super::nodes::Served;
use super::{finish, run};

#[test]
fn zeromq_port_is_local_unless_the_node_has_keys() {
    let check = |args: &[&str]| run(&[&["config", "check"], args].concat());
    let refused = check(&["--zmq", "0.0.0.0", "--insecure"]);
    assert_eq!(refused.exit, 2, "{refused:?}");
    assert!(refused.stderr.contains("requires CURVE"), "{}", refused.stderr);
    assert_eq!(check(&["--zmq", "0.0.0.0", "--key-file", "k"]).exit, 0);
    let printed = run(&["config", "print", "--zmq"]).stdout;
    assert!(printed.contains("[ports]\nzmq = \"127.0.0.1:5555\" # --zmq"), "{printed}");
}

#[tokio::test]
async fn plain_socket_at_the_mesh_address_gets_one_log_line_that_names_the_flag() {
    for transport in ["native", "libzmq"] {
        for kind in [zmq::REQ, zmq::DEALER, zmq::SUB, zmq::PUSH] {
            let mut members = Processes::start_with(1, &["--transport", transport]).await;
            let sockets = [(); 3].map(|()| zmq::Context::new().socket(kind).unwrap());
            for socket in &sockets {
                socket.set_linger(0).unwrap();
                socket.connect(&members.address(0).to_string()).unwrap();
                let _cannot_send = socket.send("hello", zmq::DONTWAIT);
            }
            let file = members.log(0);
            let lines = |text| std::fs::read_to_string(&file).unwrap().matches(text).count();
            let what = format!("{kind:?} is logged by {transport}");
            until(&what, async || (lines("zmesh serve --zmq") > 0).then_some(())).await;
            members.kill(0).await;
            assert!(lines("refused a plain ZeroMQ socket") <= 1, "{what} more than once");
        }
    }
}

#[test]
fn unchanged_client_reaches_an_unchanged_server() {
    let context = zmq::Context::new();
    let bound = |kind| {
        let socket = context.socket(kind).unwrap();
        socket.set_rcvtimeo(60_000).unwrap();
        socket.set_linger(0).unwrap();
        socket.bind("tcp://127.0.0.1:*").unwrap();
        (socket.get_last_endpoint().unwrap().unwrap(), socket)
    };
    let (front, client) = bound(zmq::REQ);
    let (back, server) = bound(zmq::REP);
    let _served = Served::start(&["--zmq-connect", &format!("hello=req@{front},hello=rep@{back}")]);
    let frames = [&b"meta"[..], b"", b"\xff"];
    client.send_multipart(frames, 0).unwrap();
    assert_eq!(server.recv_multipart(0).unwrap(), frames);
    server.send_multipart(&frames[1..], 0).unwrap();
    assert_eq!(client.recv_multipart(0).unwrap(), frames[1..]);
}

#[test]
fn bridge_without_curve_stays_on_its_machine() {
    for (flag, reason) in [
        ("--zmq-bind=hello=0.0.0.0:5555", "other machines can reach it"),
        ("--zmq-connect=hello=rep@a.example:5555", "--zmq-without-keys"),
        ("--zmq-connect=hello=127.0.0.1:5555", "SUBJECT=TYPE@ADDRESS"),
        ("--zmq-bind=_kv.command=127.0.0.1:5555", "reserved"),
    ] {
        let run = run(&["config", "check", flag]);
        assert!(run.exit != 0 && run.stderr.contains(reason), "{run:?}");
    }
}

#[test]
fn variable_selects_the_transport_of_a_command() {
    let served = Served::start(&[]);
    let call = |transport| {
        finish(served.command(&["call", "zmesh.echo", "7"]).env("ZMESH_TRANSPORT", transport))
    };
    assert_eq!(call("libzmq").stdout, "7\n");
    assert!(call("zmq").stderr.contains("invalid ZMESH_TRANSPORT"));
}
