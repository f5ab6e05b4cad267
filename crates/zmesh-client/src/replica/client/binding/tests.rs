//! Tests of cluster binding, with simulated peers and time.

use zmesh_base::feature::LEVEL_MAX;

use super::*;

const OLD: Uuid = Uuid::from_u128(1);
const NEW: Uuid = Uuid::from_u128(2);

/// A binding that is given a new revision of the peer table on each call.
struct Harness {
    binding: ClusterBinding,
    names: LabelNames,
    revision: u64,
}

impl Harness {
    fn new() -> Self {
        Self { binding: ClusterBinding::default(), names: LabelNames::new("kv"), revision: 0 }
    }

    /// The target cluster of an operation that starts at `ms`, given the peers' labels. A peer runs
    /// this build unless it has the label `_level`.
    fn at(
        &mut self,
        ms: u64,
        peers: &[(&str, &[(&str, String)])],
    ) -> Result<Option<Uuid>, ErrorCode> {
        let now = Time::from_start(Duration::from_millis(ms));
        self.revision += 1;
        let replicas = peers.iter().filter_map(|(node, labels)| {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
            let mut labels: Labels = labels.collect();
            labels.entry("_level".to_owned()).or_insert_with(|| LEVEL_MAX.to_string());
            self.names.read(&node.parse().unwrap(), &labels)
        });
        let seen: Vec<_> = replicas.collect();
        let decided =
            self.binding.decide(now, self.revision, &seen, &self.names, &Locators::default());
        decided.map(|route| route.cluster).map_err(|undecided| undecided.error.code())
    }
}

fn of(cluster: Uuid) -> [(&'static str, String); 2] {
    [("_kv.raft", "1".to_owned()), ("_kv.cluster", cluster.to_string())]
}

/// The client switches only after the grace period, because lost links may recover.
#[test]
fn client_leaves_a_cluster_that_stays_away_and_never_returns() {
    let old = of(OLD);
    let new = of(NEW);
    let mut client = Harness::new();
    assert_eq!(client.at(0, &[("a", &old), ("b", &old)]), Ok(Some(OLD)));
    assert_eq!(
        client.at(100, &[("a", &old), ("c", &new)]),
        Ok(Some(OLD)),
        "the old cluster is still connected"
    );
    assert_eq!(
        client.at(200, &[("c", &new)]),
        Err(ErrorCode::OtherCluster),
        "the outage may be brief"
    );
    assert_eq!(client.at(900, &[("b", &old), ("c", &new)]), Ok(Some(OLD)));
    assert_eq!(client.at(1_000, &[("c", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(1_999, &[("c", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(2_000, &[("c", &new)]), Ok(Some(NEW)));
    assert_eq!(client.at(2_100, &[("a", &old), ("c", &new)]), Ok(Some(NEW)));
    for ms in [2_200, 3_000, 3_800, 4_600] {
        assert_eq!(
            client.at(ms, &[("a", &old)]),
            Err(ErrorCode::OtherCluster),
            "the client must not alternate between clusters"
        );
    }
}

/// An idle client has not observed the peers, so its idle time does not count towards the grace
/// period.
#[test]
fn idle_time_does_not_count_towards_the_grace_period() {
    let old = of(OLD);
    let new = of(NEW);
    let mut client = Harness::new();
    assert_eq!(client.at(0, &[("a", &old)]), Ok(Some(OLD)));
    assert_eq!(client.at(10, &[("c", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(60_000, &[("c", &new)]), Err(ErrorCode::OtherCluster));
}

/// A cluster recreated on the same nodes is adopted immediately.
#[test]
fn client_switches_immediately_when_all_nodes_have_the_new_cluster() {
    let old = of(OLD);
    let new = of(NEW);
    let mut client = Harness::new();
    assert_eq!(client.at(0, &[("a", &old), ("b", &old)]), Ok(Some(OLD)));
    assert_eq!(client.at(10, &[("a", &new)]), Err(ErrorCode::OtherCluster));
    assert_eq!(client.at(20, &[("a", &new), ("b", &new)]), Ok(Some(NEW)));
}

/// A forced recovery determines the current cluster, however many members the old one has.
#[test]
fn superseding_cluster_wins() {
    let old = of(OLD);
    let [raft, cluster] = of(NEW);
    let new = [raft, cluster, ("_kv.former", format!("{} {OLD}", Uuid::from_u128(9)))];
    let both: [(&str, &[_]); 3] = [("a", &old), ("b", &old), ("c", &new)];
    let mut early = Harness::new();
    assert_eq!(early.at(0, &[("a", &old)]), Ok(Some(OLD)));
    assert_eq!(early.at(1, &both), Ok(Some(NEW)));
    assert_eq!(early.at(2, &[("a", &old), ("b", &old)]), Err(ErrorCode::OtherCluster));
    assert_eq!(Harness::new().at(0, &both), Ok(Some(NEW)));
}

/// An unbound client would have to guess, and might guess differently next time.
#[test]
fn new_client_between_two_clusters_names_both() {
    let old = of(OLD);
    let new = of(NEW);
    let mut client = Harness::new();
    for ms in [0, 500, 5_000] {
        let result = client.at(ms, &[("a", &old), ("c", &new)]);
        assert_eq!(result, Err(ErrorCode::OtherCluster));
    }
    assert_eq!(client.at(5_100, &[("a", &old)]), Ok(Some(OLD)));
}

/// A replica waiting for its cluster to form belongs to none, but can report the reason.
#[test]
fn replica_without_a_cluster_is_asked_while_there_is_no_other() {
    let old = of(OLD);
    let mut client = Harness::new();
    assert_eq!(client.at(0, &[("a", &[])]), Err(ErrorCode::NoReplica));
    assert_eq!(client.at(1, &[("a", &old[..1])]), Ok(None));
    assert_eq!(client.at(2, &[("a", &old[..1]), ("b", &old)]), Ok(Some(OLD)));
    assert_eq!(client.binding.route(3).unwrap().replicas, ["b".parse::<NodeId>().unwrap()]);
}

/// One of two claimants is out of date, and only the locator can find out which.
#[test]
fn leader_is_taken_from_the_labels_only_without_a_rival() {
    let follower = of(OLD);
    let [raft, cluster] = of(OLD);
    let leader = [raft, cluster, ("_kv.role", "leader".to_owned())];
    let mut client = Harness::new();
    client.at(0, &[("a", &follower), ("b", &leader), ("c", &leader)]).unwrap();
    assert_eq!(client.binding.route(1).unwrap().leader(), None);
    assert!(client.binding.route(2).is_none(), "the peers have changed");
    client.at(1, &[("a", &follower), ("b", &follower), ("c", &leader)]).unwrap();
    assert_eq!(client.binding.route(2).unwrap().leader().unwrap().as_str(), "c");
}

/// A lower level would make the client refuse operations that the cluster has.
#[test]
fn agreed_level_outlasts_an_outage_but_not_the_cluster() {
    let [raft, cluster] = of(OLD);
    let agreed = [raft, cluster, ("_agreed", "kv:8".to_owned())];
    let mut client = Harness::new();
    client.at(0, &[("a", &agreed)]).unwrap();
    client.at(100, &[]).unwrap_err();
    assert_eq!(client.binding.level(), 8);
    client.at(200, &[("a", &of(OLD))]).unwrap();
    assert_eq!(client.binding.route(client.revision).unwrap().level, 8);
    client.at(300, &[("a", &of(NEW))]).unwrap();
    assert_eq!(client.binding.level(), LEVEL_MIN);
}

/// The labels of a replica whose build supports one level, and whose cluster has agreed on another.
fn at_levels(supported: u32, agreed: u32) -> [(&'static str, String); 4] {
    let [raft, cluster] = of(OLD);
    [raft, cluster, ("_level", supported.to_string()), ("_agreed", format!("kv:{agreed}"))]
}

/// It would ignore what it does not know, such as the expiry of a key.
#[test]
fn cluster_of_a_release_below_the_floor_is_refused_until_it_is_upgraded() {
    let old = at_levels(LEVEL_FLOOR - 1, LEVEL_FLOOR - 1);
    let restarted = at_levels(LEVEL_MAX, LEVEL_FLOOR - 1);
    let upgraded = at_levels(LEVEL_MAX, LEVEL_FLOOR);
    let mut client = Harness::new();
    assert_eq!(client.at(0, &[("a", &old)]), Err(ErrorCode::Outdated));
    assert_eq!(client.at(1, &[("a", &restarted), ("b", &old)]), Err(ErrorCode::Outdated));
    assert_eq!(client.at(2, &[("a", &upgraded), ("b", &old)]), Ok(Some(OLD)));
}

/// A new cluster of 0.4.0 serves at the first level until its members have agreed.
#[test]
fn cluster_that_would_serve_below_the_floor_is_awaited() {
    let mut client = Harness::new();
    assert_eq!(client.at(0, &[("a", &at_levels(LEVEL_FLOOR, 1))]), Err(ErrorCode::NotFormed));
    assert_eq!(client.at(1, &[("a", &at_levels(LEVEL_FLOOR, LEVEL_FLOOR))]), Ok(Some(OLD)));
}
