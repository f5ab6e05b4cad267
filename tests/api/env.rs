//! A builder that is configured from environment variables.

use std::time::Duration;

use zmesh::env::InvalidVariable;
use zmesh::keys::KeyPair;
use zmesh::route::Filter;
use zmesh::{Builder, Node};
use zmesh_transport::keys::write_key_pair;

fn builder(variables: &[(&str, &str)]) -> Result<Builder, InvalidVariable> {
    let lookup = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.into());
    zmesh::env::builder_from("orders", lookup)
}

async fn sees(node: &Node, filter: &str) -> String {
    let filter: Filter = filter.parse().unwrap();
    node.wait_for_peers(&filter, 1, Duration::from_secs(30)).await.unwrap()[0].to_string()
}

#[tokio::test]
async fn variables_name_label_and_connect_a_node() {
    let hub = [("ZMESH_ID", "hub"), ("ZMESH_CLUSTER", "shop"), ("ZMESH_BIND", "tcp://127.0.0.1:0")];
    let hub = builder(&hub).unwrap().start().unwrap();
    let worker = builder(&[
        ("ZMESH_ID", ""),
        ("ZMESH_CLUSTER", " shop\r"),
        ("ZMESH_PEERS", &format!("hub@{}, ", hub.address().unwrap())),
        ("ZMESH_ZONE", "east"),
        ("ZMESH_LABELS", "role=orders, tier=1"),
        ("ZMESH_PRESET", "Low-Latency"),
    ]);
    let _worker = worker.unwrap().start().unwrap();
    assert_eq!(hub.id().as_str(), "hub");
    assert!(sees(&hub, "zone=east,role=orders,tier=1").await.starts_with("orders-"));
}

#[tokio::test]
async fn key_file_and_the_allow_list_beside_it_secure_the_links() {
    let [(server, ours), (client, theirs)] = [(); 2].map(|()| {
        let dir = tempfile::tempdir().unwrap();
        let pair = KeyPair::generate().unwrap();
        write_key_pair(&dir.path().join("node.key"), &pair).unwrap();
        (dir, pair.public())
    });
    std::fs::write(server.path().join("node.allow"), format!("client peer {theirs}\n")).unwrap();
    let start = |dir: &tempfile::TempDir, id, more| {
        let file = dir.path().join("node.key");
        let variables = [("ZMESH_ID", id), ("ZMESH_KEY_FILE", file.to_str().unwrap()), more];
        builder(&variables).unwrap().start().unwrap()
    };
    let hub = start(&server, "hub", ("ZMESH_BIND", "tcp://127.0.0.1:0"));
    let address = hub.address().unwrap().to_string();
    assert!(address.ends_with(&ours.to_string()), "{address}");
    let _client = start(&client, "client", ("ZMESH_CONNECT", &address));
    assert_eq!(sees(&hub, "").await, "client");
}

#[test]
fn an_invalid_value_names_its_variable() {
    for (name, value) in [
        ("ZMESH_ID", "two words"),
        ("ZMESH_PEERS", "udp://a:1"),
        ("ZMESH_LABELS", "role"),
        ("ZMESH_INSECURE", "maybe"),
        ("ZMESH_KEY_FILE", "missing.key"),
        ("ZMESH_ALLOW_LIST", "node.allow"),
        ("ZMESH_GHOST_TIMEOUT", "5M"),
        ("ZMESH_MEMORY_MAX", "much"),
    ] {
        assert_eq!(builder(&[(name, value)]).err().map(|error| error.name), Some(name));
    }
}
