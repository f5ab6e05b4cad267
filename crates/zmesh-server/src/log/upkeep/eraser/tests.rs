//! Erased records leave the files of a member, in virtual time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use zmesh_member::Replica;
use zmesh_node::Node;
use zmesh_replica::ReplicaSettings;

use crate::log::subjects::{PurgeRange, SubjectFilter, SubjectOptions};
use crate::log::{Log, ReadLimits, Record, Topic};
use crate::wal::{self, Disk, Keep, MemoryDisk};

const DATA_DIR: &str = "/data";

struct ErasingMember {
    disk: MemoryDisk,
    node: Node,
    replica: Replica,
}

impl ErasingMember {
    async fn start(disk: MemoryDisk) -> Self {
        let node = Node::builder("n1").start().unwrap();
        let settings = ReplicaSettings {
            wal: wal::Options { segment_bytes: 64 << 10, reserve_bytes: 0, ..Default::default() },
            ..ReplicaSettings::new(DATA_DIR, vec![node.id().clone()])
        };
        let replica = crate::log::start_on(Arc::new(disk.clone()), &node, 0, settings);
        sleep(Duration::from_secs(3)).await;
        Self { disk, node, replica }
    }

    async fn restart(self) -> Self {
        let Self { disk, node, replica } = self;
        drop(replica);
        node.stop().await;
        sleep(Duration::from_secs(1)).await;
        disk.crash(&mut fastrand::Rng::with_seed(0), Keep::Nothing);
        Self::start(disk).await
    }

    fn topic(&self, name: &str) -> Topic {
        Log::local(&self.node, vec![self.replica.clone()]).topic(name)
    }

    fn stores(&self, text: &str) -> bool {
        let paths = self.disk.list(Path::new(DATA_DIR)).unwrap();
        let mut files = paths.iter().filter_map(|path| self.disk.contents(path));
        files.any(|file| String::from_utf8_lossy(&file).contains(text))
    }

    /// Appends the words, and erases those that are secret.
    async fn fill(&self, name: &str, words: &str) {
        let topic = self.topic(name);
        topic.configure_subjects(SubjectOptions::default()).await.unwrap();
        let records = words.split(' ').map(|it| Record::with_key(it.to_owned(), it.to_owned()));
        let first = topic.append_batch(records.collect()).await.unwrap().first;
        for (offset, _) in (first..).zip(words.split(' ')).filter(|it| it.1 == "secret") {
            topic.purge(SubjectFilter::default(), PurgeRange::Erase(offset)).await.unwrap();
        }
    }

    async fn offsets(&self, name: &str) -> Vec<u64> {
        let topic = self.topic(name);
        let page = topic.read(topic.view().await.unwrap().first, ReadLimits::default()).await;
        page.unwrap().records.iter().map(|record| record.offset).collect()
    }
}

/// The restarts fall before the round, before the relocation, and after both.
#[tokio::test(start_paused = true)]
async fn erased_records_leave_all_files_and_the_others_stay() {
    for seconds in [0, 60, 65, 80] {
        let member = ErasingMember::start(MemoryDisk::new()).await;
        member.fill("other", "a b").await;
        member.fill("mixed", "secret a secret b secret").await;
        member.fill("emptied", "secret").await;
        assert!(member.stores("secret"));
        sleep(Duration::from_secs(seconds)).await;
        let member = member.restart().await;
        sleep(Duration::from_secs(80)).await;
        assert!(!member.stores("secret"), "restarted after {seconds} s");

        member.fill("mixed", "secret").await;
        member.fill("deleted", "a secret").await;
        member.topic("deleted").delete().await.unwrap();
        sleep(Duration::from_secs(80)).await;
        assert!(!member.stores("secret"));

        let member = member.restart().await;
        member.fill("mixed", "c").await;
        assert_eq!(member.offsets("mixed").await, [1, 3, 6]);
        assert_eq!(member.offsets("other").await, [0, 1]);
    }
}

/// No relocation follows the barrier here.
#[tokio::test(start_paused = true)]
async fn only_record_of_a_raft_group_is_erased() {
    let member = ErasingMember::start(MemoryDisk::new()).await;
    member.fill("emptied", "secret").await;
    sleep(Duration::from_secs(80)).await;
    assert!(!member.stores("secret"));
}
