//! `zmesh serve --zmq`, and plain sockets at the mesh address. `tests/api/zeromq.rs` tests the
//! protocol.

use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::until;

use super::run;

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
