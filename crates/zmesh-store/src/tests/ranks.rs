//! Ranks in sorted sets, over stored rows, trims and the changes of the same batch.

use fastrand::Rng;

use super::timed::Timed;
use crate::redis::batch::{BatchEnd, RedisBatch};

/// A `ZADD` of members that are named after their scores.
fn add(scores: impl Iterator<Item = usize>) -> String {
    let pairs = scores.map(|score| format!("{score} {score}"));
    format!("zadd z {}", Vec::from_iter(pairs).join(" "))
}

fn any_command(rng: &mut Rng) -> String {
    let score = rng.usize(..900);
    let index = rng.i32(-900..900);
    let member = rng.usize(..900);
    let direction = ["", "rev"][rng.usize(..2)];
    match rng.u8(..16) {
        0 => add((score..900).step_by(rng.usize(1..4))),
        1 => format!("zremrangebyrank z {index} {}", index + rng.i32(200..400)),
        2 => format!("zremrangebyscore z {score} {}", score + rng.usize(..400)),
        3 | 4 => format!("zadd z {score} {member}"),
        5 => format!("zrem z {member}"),
        6..9 => format!("z{direction}rank z {member}"),
        9..12 => format!("z{direction}range z {index} {}", index + 2),
        12 => format!("zrangebyscore z {score} +inf limit {member} 2"),
        13 => format!("zrevrangebyscore z {score} -inf limit {} 2", member / 3),
        _ => format!("zcount z ({score} {member}"),
    }
}

/// A store without a clock walks the rows, and has no trims.
#[test]
fn positions_agree_with_walking_the_rows() {
    let mut trimmed = 0;
    for seed in 0..zmesh_base::tier::scale(3, 40) {
        let mut rng = Rng::with_seed(seed);
        let mut counting = Timed::new();
        let mut walking = Timed::without_clock();
        for round in 0..16 {
            let mut commands = Vec::from_iter((0..12).map(|_| any_command(&mut rng)));
            commands.push(if round % 4 == 0 { add(0..900) } else { "zrem z none".to_owned() });
            let text = commands.join(";");
            assert_eq!(counting.redis(&text), walking.redis(&text), "seed {seed}: {text}");
            trimmed += counting.machine.index.trims;
            if rng.u8(..4) == 0 {
                counting.tick();
            }
        }
    }
    assert!(trimmed > 0);
}

/// Walking to the middle of the set would exceed the work budget of a transaction.
#[test]
fn work_of_a_rank_does_not_grow_with_the_set() {
    let mut world = Timed::new();
    world.redis(&add(0..6_000));
    for (command, reply) in [
        ("zrank z 3000", ":3000\r\n"),
        ("zrevrank z 3000", ":2999\r\n"),
        ("zrange z 3000 3000", "*1\r\n$4\r\n3000\r\n"),
        ("zrangebyscore z 1 +inf limit 3000 1", "*1\r\n$4\r\n3001\r\n"),
        ("zcount z 1000 (5000", ":4000\r\n"),
    ] {
        let batch = world.batch(&[command; 400].join(";"));
        let outcome = world.outcome(&RedisBatch { watched: Some(Vec::new()), ..batch });
        assert_eq!((outcome.end, &outcome.replies[399][..]), (BatchEnd::Done, reply.as_bytes()));
    }
}

/// A transaction that appends to a set, and looks at its end each time, takes linear time.
#[test]
fn changes_on_the_other_side_of_a_rank_cost_no_work() {
    let mut world = Timed::new();
    let commands = (0..2_000).map(|it| format!("zadd z {it} {it}; zrank z {it}; zrange z -2 -2"));
    let batch = world.batch(&Vec::from_iter(commands).join(";"));
    let outcome = world.outcome(&RedisBatch { watched: Some(Vec::new()), ..batch });
    assert_eq!(outcome.end, BatchEnd::Done);
    assert_eq!(outcome.replies[5_998..], [":1999\r\n", "*1\r\n$4\r\n1998\r\n"]);
}
