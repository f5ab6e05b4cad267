//! This build's HTTP gateway in front of members of the released build.
#![cfg(feature = "http")]

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh::gateway::{Gateway, Options};
use zmesh::kv::Kv;
use zmesh::replica::FEATURE_LEVEL;
use zmesh::status::Build;
use zmesh_testkit::processes::{DEADLINE, Processes};
use zmesh_testkit::waiting::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: .ci/steps/released"]
async fn ttl_holds_one_lease_until_the_members_are_replaced_one_by_one() {
    let mut cluster = Processes::describe(1, &[]);
    cluster.set_build(0, Some(super::upgrade::released().join("zmesh")));
    cluster.spawn(0).await;
    let node = cluster.client("gateway", 0).await;
    let kv = Kv::new(&node).with_timeout(DEADLINE);
    // A client's own lease, which loses its only key, must survive.
    let own = kv.grant(DEADLINE * 10).await.unwrap().id;
    kv.set("k", "v").lease(own).await.unwrap();
    let gateway = Gateway::start(&node, None, options()).unwrap();

    for (header, status) in [("", "200"), ("", "200"), ("If-None-Match: *\r\n", "412"), ("", "200")]
    {
        assert_eq!(put(&gateway, header).await, status);
    }
    let used = kv.get("k").await.unwrap().unwrap().lease.unwrap();
    let leases = kv.leases(0, 10).await.unwrap();
    assert_eq!(Vec::from_iter(leases.iter().map(|lease| lease.id)), [own, used]);

    cluster.stop(0).await;
    cluster.set_build(0, None);
    cluster.spawn(0).await;
    until("the new level", async || (kv.client().agreed_level() == FEATURE_LEVEL).then_some(()))
        .await;
    assert_eq!(put(&gateway, "").await, "200");
    let (found, attributes) = kv.get("k").with_attributes().await.unwrap().unwrap();
    assert_eq!((found.lease, attributes.ttl.is_some()), (None, true));
}

/// Writes the key with a TTL, and returns the status.
async fn put(gateway: &Gateway, header: &str) -> String {
    let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
    let request = format!("PUT /v1/keys/k?ttl=1h HTTP/1.0\r\n{header}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.split(' ').nth(1).unwrap().to_owned()
}

fn options() -> Options {
    let build = Build {
        version: "1".to_owned(),
        libzmq: String::new(),
        curve: true,
        insecure: false,
        transport: Default::default(),
        read_leases: false,
        sync: None,
    };
    let address = "tcp://127.0.0.1:0".parse().unwrap();
    Options { address, token_file: None, tls: None, data_dir: None, build }
}
