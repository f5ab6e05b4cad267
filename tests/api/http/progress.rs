//! What the health checks and the status of a member say when it makes no progress.

use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use zmesh::kv::Kv;
use zmesh::replica::Role;
use zmesh_ports::tcp::Server;
use zmesh_server::internals::*;
use zmesh_testkit::waiting::{status, until};

use super::*;
use crate::replica::frozen::FrozenDisk;

/// A member with an HTTP and a Redis port, whose disk can be frozen.
struct FreezableMember {
    disk: FrozenDisk,
    gateway: Gateway,
    redis: Server,
    kv: Kv,
    host: Host,
    node: Node,
}

impl FreezableMember {
    async fn cluster(dir: &Path) -> Vec<Self> {
        let ids = ["a", "b", "c"];
        let mut members = Vec::<Self>::new();
        for id in ids {
            let builder = Node::builder(id).bind("tcp://127.0.0.1:0");
            let node =
                members.iter().fold(builder, |it, to| it.connect(to.node.address().unwrap()));
            let node = node.start().unwrap();
            let disk = FrozenDisk::default();
            let voters = ids.map(|id| id.parse().unwrap()).into();
            let mut settings = ReplicaSettings::new(dir.join(id), voters);
            settings.wal.reserve_bytes = 0;
            let host = Host::start_on(Arc::new(disk.clone()), &node, &settings, 0).unwrap();
            let gateway = Gateway::start(&node, Some(&host), options(None)).unwrap();
            let address = "tcp://127.0.0.1:0".parse().unwrap();
            let redis = Server::redis(&node, Some(&host), &address, None).unwrap();
            let kv = Kv::local(&node, host.store()).with_timeout(DEADLINE);
            members.push(Self { disk, gateway, redis, kv, host, node });
        }
        for member in &members {
            member.says("/readyz", "\nok\n").await;
        }
        members
    }

    async fn says(&self, path: &str, text: &str) {
        until(text, async || {
            let body = request_at(self.gateway.address(), "GET", path, &[], b"").await.body;
            String::from_utf8_lossy(&body).contains(text).then_some(())
        })
        .await;
    }

    async fn answers_ping(&self, start: &str) {
        until(start, async || {
            let mut stream = tokio::net::TcpStream::connect(self.redis.address()).await.ok()?;
            stream.write_all(b"PING\r\n").await.ok()?;
            let line = tokio::io::BufReader::new(stream).lines().next_line().await.ok()??;
            line.starts_with(start).then_some(())
        })
        .await;
    }
}

impl Drop for FreezableMember {
    /// The runtime waits for its blocked threads.
    fn drop(&mut self) {
        self.disk.freeze(false);
    }
}

#[tokio::test]
async fn member_with_a_frozen_disk_fails_its_health_checks_and_relays_until_it_thaws() {
    let dir = tempfile::tempdir().unwrap();
    let members = FreezableMember::cluster(dir.path()).await;
    for role in [Role::Leader, Role::Follower] {
        let has_role =
            |it: &&FreezableMember| it.host.store().leadership().borrow().role == Some(role);
        let member = until("a member has the role", async || members.iter().find(has_role)).await;
        member.disk.freeze(true);
        member.kv.set("key", "relayed").await.unwrap();
        member.says("/readyz", "[-] kv: stalled").await;
        member.says("/metrics", "zmesh_replica_stalled{service=\"kv\"} 1").await;
        member.answers_ping("-LOADING").await;
        let claim = status(member.host.store()).await.unwrap();
        assert_eq!((claim.role, claim.leader), (Role::Follower, None));
        assert!(claim.acks.in_sync.members.is_empty());
        assert_eq!(member.kv.get("key").await.unwrap().unwrap().value, "relayed");

        member.disk.freeze(false);
        member.says("/readyz", "\nok\n").await;
        member.answers_ping("+PONG").await;
    }
}
