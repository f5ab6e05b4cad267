//! A member that is embedded in a program behaves like `zmesh serve`.
#![cfg(feature = "server")]

use std::net::TcpListener;
use std::path::Path;

use bytes::Bytes;
use zmesh::access::Change;
use zmesh::config::{MemorySettings, Settings};
use zmesh::host::HostError;
use zmesh::keys::{KeyPair, Role};
use zmesh::kv::Limits;
use zmesh::replica::{
    AppliedLog, Client, Effects, Image, InvalidSnapshot, Machine, Replica, ReplicaSettings,
};
use zmesh::serve::{ErrorKind, Server};
use zmesh::transport::Kind;
use zmesh::{Address, ErrorCode};
use zmesh_testkit::waiting::{DEADLINE, status, until};
use zmesh_transport::keys::write_key_pair;

/// The settings of a member on a free port, with its data in a subdirectory of `dir`.
fn member(name: &str, dir: &Path) -> Settings {
    let mut settings = Settings::default();
    settings.node.id = Some(name.parse().unwrap());
    settings.node.bind = Some(Address::tcp("127.0.0.1", 0));
    settings.replica.data_dir = Some(dir.join(name));
    settings.replica.log_groups = Some(0);
    settings
}

async fn founder(dir: &Path) -> Server {
    Server::builder(member("a", dir)).create_cluster(None).start().await.unwrap()
}

#[tokio::test]
async fn member_joins_with_a_token_and_lowers_the_store_to_its_memory() {
    let dir = tempfile::tempdir().unwrap();
    let first = founder(dir.path()).await;
    let mut small = member("b", dir.path());
    small.memory.max = Some(MemorySettings::MIN);
    let token = first.first_token().unwrap().0.reveal();
    let second = Server::builder(small).join_token(token).start().await.unwrap();
    assert!(second.first_token().is_none());

    let store = first.host().unwrap().store();
    let has_joined = async || status(store).await.filter(|it| it.members.len() == 2);
    until("the newcomer is a member", has_joined).await;
    let kv = second.kv().with_timeout(DEADLINE);
    let fits = |limits: &Limits| limits.bytes_max < MemorySettings::MIN.0;
    assert!(!fits(&Limits::default()));
    let limits = async || Some(kv.usage().await.ok()?.state.limits).filter(fits);
    until("the store fits into the smaller member", limits).await;
    second.stop().await;
    first.stop().await;
}

/// The other initial member is missing at first, so the cluster cannot have a policy. A change that
/// is submitted meanwhile competes with the first one.
#[tokio::test]
async fn new_cluster_with_keys_is_never_open() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |name: &str, peer: Option<&Server>| {
        let mut settings = member(name, dir.path());
        settings.node.key_file = Some(dir.path().join(format!("{name}.key")));
        settings.node.allow_list = Some(dir.path().join("node.allow"));
        settings.node.peers =
            peer.map(|it| vec![format!("a@{}", it.node().address().unwrap()).parse().unwrap()]);
        settings.replica.members = Some(vec!["a".parse().unwrap(), "b".parse().unwrap()]);
        Server::builder(settings).start().await.unwrap()
    };
    let lines = ["a", "b"].map(|name| {
        let keys = KeyPair::generate().unwrap();
        write_key_pair(&dir.path().join(format!("{name}.key")), &keys).unwrap();
        format!("{name} peer {}\n", keys.public())
    });
    std::fs::write(dir.path().join("node.allow"), lines.concat()).unwrap();
    start("a", None).await.stop().await;
    let first = start("a", None).await;
    let access = first.node().access().with_timeout(DEADLINE);
    assert!(access.policy().is_pending());

    let grant = access.change([Change::Grant("app read app/".parse().unwrap())]);
    let (revision, second) = tokio::join!(grant, start("b", Some(&first)));
    assert_eq!(revision.unwrap(), 2);
    assert!(access.read().await.unwrap().enforced);
    second.stop().await;
    first.stop().await;
}

#[tokio::test]
async fn allow_list_is_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let server = founder(dir.path()).await;
    let file = &server.config().node.keys.as_ref().unwrap().allow_list;
    let key = KeyPair::generate().unwrap().public();
    let is_allowed =
        || server.node().allow_list().get(&key).is_some_and(|it| it.role == Role::Client);

    std::fs::write(file, format!("till client {key}\n")).unwrap();
    until("the key is allowed", async || is_allowed().then_some(())).await;
    std::fs::write(file, "").unwrap();
    until("the key is withdrawn", async || (!is_allowed()).then_some(())).await;
    server.stop().await;
}

/// Stopping releases the data directory, whose record makes the token unnecessary.
#[tokio::test]
async fn restart_keeps_the_cluster_and_reads_no_token() {
    let dir = tempfile::tempdir().unwrap();
    let server = founder(dir.path()).await;
    server.kv().with_timeout(DEADLINE).set("colour", "green").await.unwrap();
    server.run_until(async {}).await.unwrap();

    let builder = Server::builder(member("a", dir.path())).join_token_file(dir.path().join("gone"));
    // The futures are `Send`, so a server can run in a task.
    let server = tokio::spawn(builder.start()).await.unwrap().unwrap();
    let found = server.kv().with_timeout(DEADLINE).get("colour").await.unwrap();
    assert_eq!(found.unwrap().value, "green");
    tokio::spawn(server.run_until(async {})).await.unwrap().unwrap();
}

#[tokio::test]
async fn replica_that_stops_ends_the_server_with_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let server = founder(dir.path()).await;
    let node = server.node().clone();
    server.host().unwrap().store().stop();
    let error = server.run_until(tokio::time::sleep(DEADLINE)).await.unwrap_err();
    assert_eq!((error.kind(), error.code()), (ErrorKind::Disk, Some(ErrorCode::IoError)));
    assert!(node.is_stopped());
}

#[tokio::test]
async fn error_says_what_failed() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    for transport in [Kind::Native, Kind::Libzmq] {
        let mut settings = member("a", dir.path());
        settings.node.bind = Some(Address::tcp("127.0.0.1", taken.local_addr().unwrap().port()));
        settings.node.transport = Some(transport);
        let error = Server::builder(settings).start().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Bind);
        assert!(error.hint().unwrap().starts_with("stop the process"), "{error:?}");
    }

    let builder = Server::builder(member("a", dir.path())).join_token("not a token");
    assert!(!format!("{builder:?}").contains("not a token"));
    assert_eq!(builder.prepare().unwrap_err().kind(), ErrorKind::Credentials);

    founder(dir.path()).await.stop().await;
    let mut settings = member("a", dir.path());
    settings.replica.log_groups = Some(2);
    let error = Server::builder(settings).start().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Settings);
    assert!(matches!(error.downcast_ref(), Some(HostError::GroupsDiffer { found: 0, .. })));
}

/// Counts its commands.
struct Tickets(u8);

impl Machine for Tickets {
    fn apply(&mut self, _: u64, _: &Bytes, _: &mut Effects) -> Bytes {
        self.0 += 1;
        vec![self.0].into()
    }

    fn query(&self, _: &Bytes, _: &dyn AppliedLog) -> Bytes {
        vec![self.0].into()
    }

    fn snapshot(&self) -> Image {
        let count = [self.0];
        Box::new(move |out| out.write_all(&count))
    }

    fn restore(&mut self, snapshot: &mut dyn std::io::Read) -> Result<(), InvalidSnapshot> {
        Ok(snapshot.read_exact(std::slice::from_mut(&mut self.0))?)
    }
}

#[tokio::test]
async fn own_state_machine_joins_and_replaces_a_lost_disk() {
    let dir = tempfile::tempdir().unwrap();
    let tickets = |server: &Server, folder: &str| {
        let settings = ReplicaSettings::new(dir.path().join(folder), vec!["a".parse().unwrap()]);
        Replica::start(server.node(), "tickets", settings, Tickets(0))
    };
    let first = founder(dir.path()).await;
    let own = tickets(&first, "a-tickets");
    let token = first.first_token().unwrap().0.reveal();
    let join =
        async |name| Server::builder(member(name, dir.path())).join_token(&*token).start().await;
    let voters = async |except: Option<u64>| {
        let is_whole = |it: &zmesh_replica::Status| {
            it.members.iter().filter(|it| it.voter && Some(it.raft_id) != except).count() == 3
        };
        until("three voters", async || status(&own).await.filter(is_whole)).await.members
    };
    let second = join("b").await.unwrap();
    let _second = tickets(&second, "b-tickets");
    let third = join("c").await.unwrap();
    let lost = tickets(&third, "lost-tickets");
    let old = voters(None).await.into_iter().find(|it| it.node.as_str() == "c").unwrap();

    third.stop().await;
    lost.stopped().await;
    let third = join("c").await.unwrap();
    let _third = tickets(&third, "c-tickets");
    voters(Some(old.raft_id)).await;
    let reported = zmesh_node::status::overview(first.node(), third.node().id(), DEADLINE);
    assert!(reported.await.unwrap().status.machines["tickets"].running().is_some());
    second.stop().await;
    let client = Client::new(first.node(), "tickets").with_timeout(DEADLINE);
    assert_eq!(client.command("next".into()).await.unwrap().1.response, [1][..]);
}
