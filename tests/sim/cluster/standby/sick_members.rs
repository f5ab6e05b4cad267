//! Each procedure of the manual succeeds while any one member is sick.
//!
//! The full tier runs every cell of procedures, sicknesses and members. `cargo test` runs one cell
//! of each procedure. The last tests are about single faults on the way.

use std::path::Path;

use zmesh::jobs::Jobs;
use zmesh::replica::Admin;
use zmesh_copies::dump::DumpSelection;
use zmesh_copies::internals::*;
use zmesh_member::internals::*;
use zmesh_storage::wal::{Disk, MemoryDisk};

use super::restores::{Parts, dump, parts};
use super::*;
use crate::cluster::site::Isolation;

/// Records of this size fill several segments, so the first are read from the disk after a restart.
const RECORDS: usize = 24;
const RECORD_BYTES: usize = 100_000;
const FIRST_RECORD: &[u8] = b"the first record";

#[derive(Clone, Copy, Debug)]
enum Procedure {
    Dump,
    Restore,
    RestoreOfPart,
    Source,
    Promotion,
    Failback,
    Upgrade,
    Replacement,
}

#[derive(Clone, Copy, Debug)]
enum Sickness {
    Full,
    Lagging,
    Paused,
    Damaged,
}

/// One run of a procedure. The first site has the data, and the second is empty.
struct Cell {
    story: Story,
    clients: [Node; 2],
    sickness: Sickness,
    member: usize,
}

async fn append_large(node: &Node, name: &str, count: usize) -> Result<(), Failure> {
    let topic = Log::new(node).with_timeout(TIMEOUT).topic(name);
    for number in 0..count {
        let mut value = if number == 0 { FIRST_RECORD.to_vec() } else { Vec::new() };
        value.resize(RECORD_BYTES, b'x');
        topic.append(Record::with_key("a.b", value)).await?;
    }
    Ok(())
}

async fn write_all_kinds(node: &Node) -> Result<(), Failure> {
    let log = Log::new(node).with_timeout(TIMEOUT);
    write_some(node, "first").await;
    log.topic("stream").configure_subjects(SubjectOptions::default()).await?;
    append_large(node, "stream", 2).await?;
    append_large(node, "events", RECORDS).await
}

async fn import(mut import: Import, dumped: &str) -> Result<(), Failure> {
    import.check(|| Reader::new(dumped.as_bytes())).await?;
    Ok(import.run(Reader::new(dumped.as_bytes())?, Default::default(), &mut |_, _, _| {}).await?)
}

fn same(expected: &Parts, found: &Parts) -> Result<(), Failure> {
    let differing =
        expected.keys().chain(found.keys()).find(|it| expected.get(*it) != found.get(*it));
    differing.map_or(Ok(()), |part| Err(format!("{part} differs").into()))
}

fn services(site: &Site) -> Vec<&'static str> {
    [kv::SERVICE].into_iter().chain((0..site.groups).map(zmesh_commands::log::service)).collect()
}

/// Takes all free space, as another program would.
fn fill(disk: &MemoryDisk) -> Result<(), Failure> {
    disk.set_capacity(Some(u64::MAX));
    let free = disk.free_bytes(Path::new("/data"))?.ok_or("the disk has no size")?;
    disk.set_capacity(Some(u64::MAX - free));
    Ok(())
}

/// Flips a bit in the first record of the topic `events`, if the disk has it.
fn damage(disk: &MemoryDisk, service: &str) -> Result<(), Failure> {
    for path in disk.list(&Path::new("/data").join(service))? {
        let bytes = disk.contents(&path).unwrap_or_default();
        let found = bytes.windows(FIRST_RECORD.len()).rposition(|it| it == FIRST_RECORD);
        found.into_iter().for_each(|at| disk.flip_bit(&path, 8 * at));
    }
    Ok(())
}

impl Cell {
    async fn new(sickness: Sickness, member: usize) -> Result<Self, Failure> {
        let mut story = Story::new(member as u64, Trace::default());
        let clients = story.sites.each_ref().map(|site| site.client(&mut story.rng));
        write_all_kinds(&clients[0]).await?;
        Ok(Self { story, clients, sickness, member })
    }

    async fn restart(&mut self, site: usize, member: usize) {
        let site = &mut self.story.sites[site];
        site.kill(member).await;
        site.members[member] = site.member(member, &mut self.story.rng);
        sleep(Duration::from_secs(5)).await;
    }

    /// Makes the member the leader of all Raft groups of a site, and then sick.
    async fn sicken(&mut self, place: usize) -> Result<(), Failure> {
        sleep(Duration::from_secs(5)).await;
        self.restart(place, self.member).await;
        let site = &self.story.sites[place];
        let id = site.members[self.member].0.id();
        for service in services(site) {
            Admin::new(&self.clients[place], service).transfer(id, TIMEOUT).await?;
        }
        let disk = &site.disks[self.member];
        match self.sickness {
            Sickness::Damaged => damage(
                disk,
                zmesh_commands::log::service(zmesh_commands::log::group_of("events", site.groups)),
            )?,
            Sickness::Full => fill(disk)?,
            Sickness::Lagging => site.isolate(self.member, Isolation::FromMembers),
            Sickness::Paused => site.isolate(self.member, Isolation::FromAll),
        }
        Ok(())
    }

    /// Makes a member of the first site sick, and writes more than a full disk takes.
    async fn sicken_source(&mut self) -> Result<(), Failure> {
        self.sicken(0).await?;
        append_large(&self.clients[0], "events", RECORDS / 2).await
    }

    async fn run(mut self, procedure: Procedure) -> Result<(), Failure> {
        let [source, target] = self.clients.clone();
        match procedure {
            Procedure::Dump => {
                self.sicken_source().await?;
                import(Import::new(&target), &dump(&source).await?).await?;
            }
            Procedure::Restore => {
                self.sicken(1).await?;
                import(Import::new(&target), &dump(&source).await?).await?;
            }
            Procedure::RestoreOfPart => return self.restore_part().await,
            Procedure::Source => {
                self.sicken_source().await?;
                let mut mirror = self.story.mirror(false);
                self.story.compare(&mut mirror).await?;
            }
            Procedure::Promotion => self.fail_over(true).await?,
            Procedure::Failback => self.fail_back().await?,
            Procedure::Upgrade => return self.upgrade().await,
            Procedure::Replacement => return self.replace().await,
        }
        let of_data = |mut parts: Parts| {
            parts.retain(|part, _| !part.contains("mirror/") && !part.contains(".replaced-"));
            parts
        };
        same(&of_data(parts(&source).await?), &of_data(parts(&target).await?))
    }

    async fn restore_part(&mut self) -> Result<(), Failure> {
        let node = self.clients[0].clone();
        let log = Log::new(&node).with_timeout(TIMEOUT);
        let dumped = dump(&node).await?;
        self.sicken_source().await?;
        write_some(&node, "later").await;
        Kv::new(&node).with_timeout(TIMEOUT).set("first", "changed").await?;
        let expected = parts(&node).await?;
        log.topic("stream").delete().await?;
        let selection = DumpSelection::default().topic("stream", "stream");
        import(Import::new(&node).select(selection), &dumped).await?;
        log.topic("stream").cursor(Import::HOLD_CURSOR).clear().await?;
        same(&expected, &parts(&node).await?)
    }

    async fn fail_over(&mut self, is_standby_sick: bool) -> Result<(), Failure> {
        let mut mirror = self.story.mirror(false);
        self.story.compare(&mut mirror).await?;
        if is_standby_sick {
            self.sicken(1).await?;
        }
        append_large(&self.clients[0], "events", RECORDS / 2).await?;
        self.story.compare(&mut mirror).await?;
        mirror.kill().await?;
        let promotion = mirror::promote_all(&self.clients[1]).await?;
        Ok(promotion.is_consistent().then_some(()).ok_or("the promotion is not consistent")?)
    }

    async fn fail_back(&mut self) -> Result<(), Failure> {
        self.fail_over(false).await?;
        write_some(&self.clients[1], "later").await;
        self.sicken(0).await?;
        self.story.sites.swap(0, 1);
        let mut mirror = self.story.mirror(true);
        self.story.compare(&mut mirror).await?;
        mirror.kill().await?;
        mirror::promote_all(&self.clients[0]).await?;
        let topics = Log::new(&self.clients[0]).topics("", "", 100).await?;
        let duplicate = topics.into_iter().find(|(name, _)| name.contains(".replaced-"));
        duplicate.map_or(Ok(()), |(name, _)| Err(format!("{name} is left behind").into()))
    }

    /// The level rises only once every member has been heard, so the manual's next step is to heal
    /// the sick one.
    async fn upgrade(&mut self) -> Result<(), Failure> {
        let node = self.clients[0].clone();
        self.sicken_source().await?;
        let expected = parts(&node).await?;
        understand_only(FEATURE_LEVEL);
        for member in (0..MEMBERS).filter(|it| *it != self.member).collect::<Vec<_>>() {
            self.restart(0, member).await;
            same(&expected, &parts(&node).await?)?;
        }
        self.story.sites[0].heal();
        self.story.sites[0].disks[self.member].set_capacity(None);
        if matches!(self.sickness, Sickness::Damaged) {
            self.swap_disk().await?;
        } else {
            self.restart(0, self.member).await;
        }
        sleep(Duration::from_secs(30)).await;
        same(&expected, &parts(&node).await?)?;
        let queue = Jobs::of(&Kv::new(&node), &Log::new(&node).topic("mails")).into_queue();
        Ok(queue.enqueue(&"needs the new level").await.map(drop)?)
    }

    async fn replace(&mut self) -> Result<(), Failure> {
        let node = self.clients[0].clone();
        self.sicken_source().await?;
        let expected = parts(&node).await?;
        self.swap_disk().await?;
        let site = &self.story.sites[0];
        site.kill((self.member + 1) % MEMBERS).await;
        for service in services(site) {
            Admin::new(&node, service).transfer(site.members[self.member].0.id(), TIMEOUT).await?;
        }
        same(&expected, &parts(&node).await?)
    }

    /// Replaces the sick member with one of the same name that has an empty disk.
    async fn swap_disk(&mut self) -> Result<(), Failure> {
        let site = &mut self.story.sites[0];
        let id = site.members[self.member].0.id().clone();
        let admins = services(site).into_iter().map(|it| Admin::new(&self.clients[0], it));
        let admins = Vec::from_iter(admins);
        for admin in &admins {
            admin.remove(&id, TIMEOUT).await?;
        }
        site.kill(self.member).await;
        site.heal();
        site.disks[self.member] = MemoryDisk::new();
        site.joins = true;
        site.members[self.member] = site.member(self.member, &mut self.story.rng);
        sleep(Duration::from_secs(15)).await;
        for admin in &admins {
            admin.add_learner(&id, TIMEOUT).await?;
            sleep(Duration::from_secs(5)).await;
            admin.promote(&id, TIMEOUT).await?;
        }
        Ok(())
    }
}

/// Runs the cells of a procedure, and names those that fail.
fn check(procedure: Procedure) {
    let sicknesses = [Sickness::Full, Sickness::Damaged, Sickness::Lagging, Sickness::Paused];
    let cells = (0..MEMBERS).flat_map(|member| sicknesses.map(|sickness| (sickness, member)));
    let cells = cells.cycle().skip(procedure as usize).take(scale(1, 4 * MEMBERS));
    let run = |(sickness, member)| {
        let is_upgrade = matches!(procedure, Procedure::Upgrade);
        understand_only(FEATURE_LEVEL - u32::from(is_upgrade));
        fastrand::seed(0);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let ended =
            runtime.block_on(async { Cell::new(sickness, member).await?.run(procedure).await });
        ended.err().map(|error| format!("n{member} is {sickness:?}: {error}"))
    };
    assert_eq!(Vec::from_iter(cells.filter_map(run)), [""; 0]);
}

#[test]
fn dump_is_taken() {
    check(Procedure::Dump);
}

#[test]
fn dump_is_restored() {
    check(Procedure::Restore);
}

#[test]
fn stream_is_restored_alone() {
    check(Procedure::RestoreOfPart);
}

#[test]
fn source_is_copied() {
    check(Procedure::Source);
}

#[test]
fn standby_is_promoted() {
    check(Procedure::Promotion);
}

#[test]
fn failback_leaves_no_duplicates() {
    check(Procedure::Failback);
}

#[test]
fn cluster_is_upgraded() {
    check(Procedure::Upgrade);
}

#[test]
fn member_is_replaced() {
    check(Procedure::Replacement);
}

#[tokio::test(start_paused = true)]
async fn read_that_finds_damage_is_served_by_another_member() {
    let mut cell = Cell::new(Sickness::Damaged, 0).await.unwrap();
    let expected = parts(&cell.clients[0]).await.unwrap();
    cell.sicken(0).await.unwrap();
    same(&expected, &parts(&cell.clients[0]).await.unwrap()).unwrap();
    let site = &cell.story.sites[0];
    let service =
        zmesh_commands::log::service(zmesh_commands::log::group_of("events", site.groups));
    let (_, replica) = site.members[0].1.replicas().find(|(name, _)| *name == service).unwrap();
    let zmesh_replica::Progress::Running(status) = replica.status().await else { panic!() };
    assert!(status.scrub.damage.is_some() && status.role != zmesh::replica::Role::Leader);
}

/// The source trims one topic, deletes a stream, and goes on writing.
#[tokio::test(start_paused = true)]
async fn full_standby_follows_deletions_only_if_the_source_then_fits() {
    let Cell { mut story, clients: [source, standby], .. } =
        Cell::new(Sickness::Full, 0).await.unwrap();
    let log = Log::new(&source).with_timeout(TIMEOUT);
    append_large(&source, "stream", 100).await.unwrap();
    append_large(&source, "events", 100).await.unwrap();
    story.sites[1].disks.iter().for_each(|disk| disk.set_capacity(Some(64 << 20)));
    let mut mirror = story.mirror(false);
    story.compare(&mut mirror).await.unwrap();
    append_large(&source, "events", 500).await.unwrap();
    log.topic("events").trim(1).await.unwrap();
    sleep(Duration::from_secs(40)).await;
    let report = zmesh_copies::mirror::reports(&standby).await.unwrap().remove(0);
    assert!(report.lacks_space && report.state == State::Copying, "{report:?}");
    assert_eq!(Log::new(&standby).topic("events").view().await.unwrap().first, 0);

    log.topic("events").trim(500).await.unwrap();
    log.topic("stream").delete().await.unwrap();
    append_large(&source, "events", 150).await.unwrap();
    story.compare(&mut mirror).await.unwrap();
    assert!(!zmesh_copies::mirror::reports(&standby).await.unwrap()[0].lacks_space);
}

#[tokio::test(start_paused = true)]
async fn failback_keeps_what_the_other_cluster_lacks_and_can_be_undone() {
    let mut cell = Cell::new(Sickness::Full, 0).await.unwrap();
    let [old, new] = cell.clients.clone();
    cell.fail_over(false).await.unwrap();
    let orders = Log::new(&old).topic("orders");
    orders.append(Record::new("reminder")).deliver_after(Duration::from_secs(3_600)).await.unwrap();
    Log::new(&new).topic("stream").delete().await.unwrap();
    cell.story.sites.swap(0, 1);
    let mut mirror = cell.story.mirror(true);
    cell.story.compare(&mut mirror).await.unwrap();
    mirror.kill().await.unwrap();
    let topics = ["events", "orders", "stream"].map(|it| What::Topic(it.to_owned()));
    for what in [What::Keys(String::new())].iter().chain(&topics) {
        zmesh_copies::mirror::undo(&old, what).await.unwrap();
    }
    assert_eq!(Log::new(&old).topic("orders").scheduled_count().await.unwrap(), 1);
    assert_eq!(Log::new(&old).topic("stream").view().await.unwrap().next, 2);
}

#[tokio::test(start_paused = true)]
async fn dump_of_a_half_restored_topic_does_not_complete_it() {
    let Cell { story: _story, clients: [source, target], .. } =
        Cell::new(Sickness::Full, 0).await.unwrap();
    let dumped = dump(&source).await.unwrap();
    let events = || DumpSelection::default().topic("events", "events");
    let mut first = Import::new(&target).select(events());
    first.check(|| Reader::new(dumped.as_bytes())).await.unwrap();
    let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
    let mut progress = |_: &str, _, _| _ = begun.send(());
    let reader = Reader::new(dumped.as_bytes()).unwrap();
    tokio::select! {
        biased;
        _ = has_begun.recv() => {}
        ended = first.run(reader, Default::default(), &mut progress) => panic!("{ended:?}"),
    }
    let resumed = || Import::new(&target).resume().select(events());
    let refused = import(resumed(), &dump(&target).await.unwrap()).await.unwrap_err();
    assert!(refused.to_string().contains("was being restored"), "{refused}");
    import(resumed(), &dumped).await.unwrap();
    assert_eq!(Log::new(&target).topic("events").view().await.unwrap().next, RECORDS as u64);
}

#[tokio::test(start_paused = true)]
async fn standby_is_promoted_during_its_first_copy_only_by_force() {
    let Cell { mut story, clients: [_, standby], .. } = Cell::new(Sickness::Full, 0).await.unwrap();
    let mirror = story.mirror(false);
    // A copy takes no virtual time, so the standby is also polled while time stands still.
    for poll in 1_u64.. {
        if !zmesh_copies::mirror::reports(&standby).await.unwrap().is_empty() {
            break;
        }
        if poll.is_multiple_of(100) {
            tokio::time::advance(ms(10)).await;
        }
    }
    mirror.kill().await.unwrap();
    let refused = mirror::promote_all(&standby).await;
    assert!(matches!(refused, Err(MirrorError::Incomplete)), "{refused:?}");
    Kv::new(&standby).set("key", "value").await.unwrap_err();
    assert!(!zmesh_copies::mirror::force_promote_all(&standby).await.unwrap().is_consistent());
    Kv::new(&standby).set("key", "value").await.unwrap();
}
