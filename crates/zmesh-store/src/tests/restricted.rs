//! Commands with a restriction have the same effect on a replica that has just restored a snapshot.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::feature::LEVEL_MAX;
use zmesh_commands::restriction::{ByteAllowance, Restriction};
use zmesh_protocol::access::{Ranges, Span};

use crate::KvMachine;
use crate::codec::Row;
use crate::kv::KeyRange;
use crate::kv::table::GrantLease;
use crate::redis::batch::RedisBatch;
use crate::replica::{Effects, Stamp, StateMachine, image_bytes};

const KEYS: [&str; 5] = ["a/1", "a/2", "a/b/1", "a/b/2", "z"];

fn quota(prefix: &'static str, bytes_max: u64) -> ByteAllowance {
    let KeyRange { start, end } = KeyRange::prefix(prefix);
    ByteAllowance { keys: Ranges::new(vec![Span { start, end }]), bytes_max }
}

fn random_batch(rng: &mut fastrand::Rng) -> Bytes {
    let seed = rng.u64(..);
    let database = Some(rng.u8(..2));
    let count = rng.usize(1..4);
    let mut command = || {
        let key = KEYS[rng.usize(..KEYS.len())];
        let other = KEYS[rng.usize(..KEYS.len())];
        let value = "x".repeat(rng.usize(1..300));
        let text = match rng.u8(..8) {
            0 => format!("set {key} {value} ex 100"),
            1 | 2 => format!("rpush {key} {value}"),
            3 => format!("lpop {key}"),
            4 => format!("rename {key} {other}"),
            5 => format!("copy {key} {other} replace"),
            6 => format!("move {key} 1"),
            _ => format!("del {key}"),
        };
        text.split(' ').map(|word| Bytes::from(word.to_owned())).collect::<Vec<_>>()
    };
    let commands = (0..count).map(|_| command()).collect();
    RedisBatch { seed, database, commands, ..RedisBatch::default() }.encode()
}

#[test]
fn quotas_and_owners_of_leases_do_not_depend_on_a_replicas_past() {
    let mut machine = KvMachine::new();
    let mut rng = fastrand::Rng::with_seed(1);
    machine.advance(Stamp { time: 1_000, step: None }, &mut Effects::at_level(LEVEL_MAX));
    let mut restriction = Restriction { owner: 7, ..Restriction::default() };
    let grant = GrantLease { ttl: Duration::from_secs(9) }.request().unwrap();
    machine.apply(1, &restriction.attach(&grant), &mut Effects::at_level(LEVEL_MAX));
    let mut refused = 0;
    for index in 2..300 {
        restriction.quotas = vec![quota("a/", 2_000)];
        restriction.quotas.extend((index > 100).then(|| quota("a/b/", 900)));
        let command = restriction.attach(&random_batch(&mut rng));
        let mut restored = KvMachine::new();
        restored.restore(&mut &image_bytes(machine.snapshot())[..]).unwrap();
        assert_eq!(restored, machine);
        let response = machine.apply(index, &command, &mut Effects::at_level(LEVEL_MAX));
        assert_eq!(restored.apply(index, &command, &mut Effects::at_level(LEVEL_MAX)), response);
        refused += usize::from(response.windows(4).any(|it| it == b"-OOM"));
    }
    assert!((5..250).contains(&refused), "{refused}");
}
