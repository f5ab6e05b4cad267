//! Tests of where a client belongs: replicas are shown to it, and time is arithmetic.

use super::*;
use crate::error::ErrorCode;

const OLD: Uuid = Uuid::from_u128(1);
const NEW: Uuid = Uuid::from_u128(2);

/// A client that is shown the peers, each time at another revision of their table.
struct Shown {
    home: Home,
    names: LabelNames,
    revision: u64,
}

impl Shown {
    fn new() -> Self {
        Self { home: Home::default(), names: LabelNames::new("kv"), revision: 0 }
    }

    /// The cluster to which an operation goes that begins at `ms`, by what peers announce.
    fn at(
        &mut self,
        ms: u64,
        peers: &[(&str, &[(&str, String)])],
    ) -> Result<Option<Uuid>, ErrorCode> {
        let now = Time::from_start(Duration::from_millis(ms));
        self.revision += 1;
        let sightings = peers.iter().filter_map(|(node, labels)| {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
            self.names.read(&node.parse().unwrap(), &labels.collect())
        });
        let seen: Vec<_> = sightings.collect();
        let decided = self.home.decide(now, (self.revision, &seen), &self.names);
        decided.map(|route| route.cluster).map_err(|undecided| undecided.error.code())
    }
}

fn of(cluster: Uuid) -> [(&'static str, String); 2] {
    [("_kv.raft", "1".to_owned()), ("_kv.cluster", cluster.to_string())]
}

/// After a moment without its replicas, and not before: links that are lost come back.
#[test]
fn client_leaves_a_cluster_that_stays_away_and_never_returns() {
    let (old, new) = (of(OLD), of(NEW));
    let mut client = Shown::new();
    assert_eq!(client.at(0, &[("a", &old), ("b", &old)]), Ok(Some(OLD)));
    assert_eq!(client.at(100, &[("a", &old), ("c", &new)]), Ok(Some(OLD)), "it is still there");
    assert_eq!(client.at(200, &[("c", &new)]), Err(ErrorCode::OtherCluster), "a link may be short");
    assert_eq!(client.at(900, &[("b", &old), ("c", &new)]), Ok(Some(OLD)));
    assert_eq!(client.at(1_000, &[("c", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(1_999, &[("c", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(2_000, &[("c", &new)]), Ok(Some(NEW)));
    assert_eq!(client.at(2_100, &[("a", &old), ("c", &new)]), Ok(Some(NEW)));
    for ms in [2_200, 3_000, 3_800, 4_600] {
        assert_eq!(
            client.at(ms, &[("a", &old)]),
            Err(ErrorCode::OtherCluster),
            "two truths by turns"
        );
    }
}

/// What was between two looks nobody knows: a long silence of the program is none of the cluster.
#[test]
fn time_without_looking_does_not_count_as_time_without_replicas() {
    let (old, new) = (of(OLD), of(NEW));
    let mut client = Shown::new();
    assert_eq!(client.at(0, &[("a", &old)]), Ok(Some(OLD)));
    assert_eq!(client.at(10, &[("c", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(60_000, &[("c", &new)]), Err(ErrorCode::OtherCluster));
}

/// Begun anew on the same nodes, it is there at once.
#[test]
fn client_follows_at_once_when_all_nodes_have_the_other_cluster() {
    let (old, new) = (of(OLD), of(NEW));
    let mut client = Shown::new();
    assert_eq!(client.at(0, &[("a", &old), ("b", &old)]), Ok(Some(OLD)));
    assert_eq!(client.at(10, &[("a", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(20, &[("a", &new), ("b", &new)]), Ok(Some(NEW)));
}

/// An operator has said which of the two counts, however many members the other has.
#[test]
fn cluster_that_took_the_place_of_another_wins() {
    let old = of(OLD);
    let [raft, cluster] = of(NEW);
    let new = [raft, cluster, ("_kv.former", format!("{} {OLD}", Uuid::from_u128(9)))];
    let both: [(&str, &[_]); 3] = [("a", &old), ("b", &old), ("c", &new)];
    let mut early = Shown::new();
    assert_eq!(early.at(0, &[("a", &old)]), Ok(Some(OLD)));
    assert_eq!(early.at(1, &both), Ok(Some(NEW)));
    assert_eq!(early.at(2, &[("a", &old), ("b", &old)]), Err(ErrorCode::OtherCluster));
    assert_eq!(Shown::new().at(0, &both), Ok(Some(NEW)));
}

/// Whoever begins between two clusters would have to guess, and guess otherwise the next time.
#[test]
fn new_client_between_two_clusters_names_both() {
    let (old, new) = (of(OLD), of(NEW));
    let mut client = Shown::new();
    for ms in [0, 500, 5_000] {
        let told = client.at(ms, &[("a", &old), ("c", &new)]);
        assert_eq!(told, Err(ErrorCode::OtherCluster));
    }
    assert_eq!(client.at(5_100, &[("a", &old)]), Ok(Some(OLD)));
}

/// A replica that waits for its cluster can say why, and belongs to none.
#[test]
fn replica_without_a_cluster_is_asked_while_there_is_no_other() {
    let old = of(OLD);
    let mut client = Shown::new();
    assert_eq!(client.at(0, &[("a", &[])]), Err(ErrorCode::NoReplica));
    assert_eq!(client.at(1, &[("a", &old[..1])]), Ok(None));
    assert_eq!(client.at(2, &[("a", &old[..1]), ("b", &old)]), Ok(Some(OLD)));
    assert_eq!(client.home.route(3).unwrap().choose().unwrap().as_str(), "b");
}

/// The leader is asked, and another that takes itself for one is asked as often: one of them may be
/// cut off.
#[test]
fn leaders_are_asked_by_turns() {
    let follower = of(OLD);
    let [raft, cluster] = of(OLD);
    let leader = [raft, cluster, ("_kv.role", "leader".to_owned())];
    let mut client = Shown::new();
    client.at(0, &[("a", &follower), ("b", &leader), ("c", &leader)]).unwrap();
    let route = client.home.route(1).unwrap();
    let asked: Vec<_> = (0..4).filter_map(|_| route.choose()).map(NodeId::as_str).collect();
    assert_eq!(asked, ["b", "c", "b", "c"]);
    assert!(client.home.route(2).is_none(), "the peers have changed");
}
