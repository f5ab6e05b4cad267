//! What a program has sent arrives although it returns from `main` without a stop.

use std::process::Stdio;

use zmesh::publish::OnSlow;
use zmesh::transport::Kind;

use super::*;

/// Makes the test below act as the program: `ADDRESS TRANSPORT RUNTIME END`.
const PROGRAM: &str = "ZMESH_TEST_PROGRAM";
const MESSAGES: u32 = 500;

/// Sends more than the socket buffers hold, and lets the runtime end.
fn program(arguments: &str) {
    let [address, transport, runtime, end] = arguments.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{arguments}");
    };
    let mut runtime = match runtime {
        "current" => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    runtime.enable_all().build().unwrap().block_on(async {
        let kind = if transport == "native" { Kind::Native } else { Kind::Libzmq };
        let node = joined(Node::builder("job").transport_kind(kind).connect(address)).await;
        for number in 0..MESSAGES {
            assert_eq!(node.publish("report", &number).await.unwrap(), 1);
        }
        for _ in 0..MESSAGES {
            node.tick_raw("mailer", "part", vec![7; 16 * 1024]).unwrap();
        }
        if end == "leaked" {
            // As when a handler owns a handle.
            std::mem::forget(node);
        }
    });
}

#[tokio::test]
async fn messages_are_sent_when_main_returns() {
    if let Ok(arguments) = std::env::var(PROGRAM) {
        std::thread::spawn(move || program(&arguments)).join().unwrap();
        std::process::exit(0);
    }
    let test = std::thread::current().name().unwrap().to_owned();
    for transport in ["native", "libzmq"] {
        for variant in ["current dropped", "current leaked", "multi dropped", "multi leaked"] {
            let mailer = Node::builder("mailer").bind("tcp://127.0.0.1:0").start().unwrap();
            let reports = mailer.subscribe("report").on_slow(OnSlow::Block(DEADLINE));
            let mut reports = reports.await.unwrap();
            let (arrive, mut parts) = mpsc::unbounded_channel();
            let part =
                move |_| std::future::ready(Ok(arrive.send(()).map(|()| "".into()).unwrap()));
            mailer.on("part").tick_raw(part).unwrap();

            let arguments = format!("{} {transport} {variant}", mailer.address().unwrap());
            let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
            child.args([&test, "--exact", "--nocapture"]).env(PROGRAM, &arguments);
            let status = bounded(child.stdout(Stdio::null()).kill_on_drop(true).status()).await;
            assert!(status.unwrap().success(), "{arguments}");
            for number in 0..MESSAGES {
                let both = async { (reports.next().await, parts.recv().await) };
                let arrived = tokio::time::timeout(DEADLINE, both).await;
                let (report, _) = arrived.unwrap_or_else(|_| panic!("{arguments}: {number}"));
                assert_eq!(report.unwrap().unwrap().decode::<u32>().unwrap(), number);
            }
        }
    }
}
