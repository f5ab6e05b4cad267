//! The plain TCP options of `zmesh serve`. `tests/api/tcp.rs` tests the protocols.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::nodes::Served;
use super::run;

/// The ready line reports the bound addresses, and every option takes effect.
#[test]
fn plain_tcp_is_served_at_the_reported_addresses() {
    let node = Served::start(&[
        "--data-dir",
        "data",
        "--tcp-kv",
        "127.0.0.1:0",
        "--tcp-kv-replies",
        "Code",
        "--tcp-log",
        "127.0.0.1:0",
        "--tcp-log-topic",
        "orders",
    ]);
    let ask = |address: &str, request: &[u8], bytes: usize| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(request).unwrap();
        let mut answer = vec![0; bytes];
        stream.read_exact(&mut answer).unwrap();
        answer
    };
    let set = ask(node.ready_field("tcp_kv="), b"\0\0\x01\0\0\0\x01k\0\0\0\x01v", 7);
    assert_eq!(set, b"\0\0\0\0\0\x01k");
    let appended =
        ask(node.ready_field("tcp_log="), b"\x0a\0\0\0\x01\xff\xff\xff\xff\x01\0\0\0v", 13);
    assert_eq!(appended, b"\x09\0\0\0\x02\0\0\0\0\0\0\0\0");
    assert!(node.run(&["log", "read", "orders"]).stdout.contains('v'));
    assert_eq!(node.stop().0, Some(0));
}

/// These protocols have no authentication, so they must not be exposed by accident.
#[test]
fn plain_tcp_is_local_unless_explicitly_exposed() {
    let check = |args: &[&str]| run(&[&["config", "check"], args].concat());
    for (args, words) in [
        (&["--tcp-kv", "0.0.0.0:6555"][..], "other machines can reach it"),
        (&["--tcp-log", "*"], "other machines can reach it"),
        (&["--tcp-kv", "localhost", "--key-file", "k"], "this node uses keys"),
        (&["--tcp-kv", "here:there"], "is not a valid address (example: 127.0.0.1:6555)"),
        (&["--tcp-log-topic", "orders"], "set tcp.log (--tcp-log)"),
        (&["--tcp-log", "--tcp-log-topic", "a b"], "must be 1 to 255 ASCII letters"),
    ] {
        let refused = check(args);
        assert_eq!(refused.exit, 2, "{args:?}: {refused:?}");
        assert!(refused.stderr.contains(words), "{args:?}: {}", refused.stderr);
    }
    let open = check(&["--tcp-kv", "0.0.0.0", "--tcp-without-keys"]);
    assert_eq!(open.exit, 0, "{open:?}");
    let printed = run(&["config", "print", "--tcp-kv", "--tcp-log", "LOCALHOST"]).stdout;
    for line in ["kv = \"127.0.0.1:6555\" # --tcp-kv", "log = \"LOCALHOST:9000\" # --tcp-log"] {
        assert!(printed.contains(line), "{printed}");
    }
}
