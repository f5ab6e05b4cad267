//! Tests of tunnels: `a` and `b` are linked only to the relays `c` and `d`.

use super::*;
use crate::message::TUNNEL_SUBJECT;
use crate::peers::Remote;
use crate::wire::frame::Envelopes;

fn diamond() -> World {
    let mut world = World::default();
    for node in 0..4 {
        world.add(|_| {});
        world.nodes[node].echo = true;
    }
    [(0, 2), (0, 3), (1, 2), (1, 3)].into_iter().for_each(|(from, to)| world.connect(from, to));
    world.settle();
    for (node, remote) in [(0, 1), (1, 0)] {
        let incarnation = world.nodes[remote].core.identity().incarnation;
        let paths = vec![vec![name(2)], vec![name(3)]];
        let route = Remote { via: name(2), incarnation, hops: 1, paths, labels: Labels::new() };
        world.nodes[node].core.set_remote(world.now, vec![(name(remote), Some(route))]);
    }
    world
}

/// A caller that stops sends its requests although the tunnel is not open.
#[test]
fn request_expires_in_a_tunnel_that_is_dialed_during_a_pause() {
    let mut world = diamond();
    world.run_for(3.0);
    world.nodes[1].paused = true;
    world.request(0, 1, 2.0, 1).unwrap();
    world.nodes[0].core.close_tunnels(world.now);
    world.settle();
    world.run_for(5.0);
    world.nodes[1].paused = false;
    world.settle();
    assert_eq!(world.counters(1).expired, 1);
}

/// Overwrites a few bytes in some of the packets of a frame, and keeps the envelopes valid.
fn garble(frame: &Bytes, rng: &mut fastrand::Rng) -> Bytes {
    let mut garbled = Vec::new();
    for bytes in Envelopes::new(frame.clone()) {
        let envelope = violations::decode(&bytes);
        if envelope.subject.as_str() != TUNNEL_SUBJECT || rng.u8(..4) > 0 {
            garbled.extend(bytes);
            continue;
        }
        let mut packets = envelope.payload.to_vec();
        let start = rng.usize(..packets.len().min(90));
        let count = [1, 1, 4, 8][rng.usize(..4)];
        let value = [0, 1, 2, 3, 4, 5, u8::MAX, rng.u8(..)][rng.usize(..8)];
        packets[start..].iter_mut().take(count).for_each(|byte| *byte = value);
        let outgoing = Outgoing {
            kind: envelope.kind,
            format: envelope.format,
            code: envelope.code,
            sequence: envelope.sequence,
            request: envelope.request,
            from: envelope.from,
            to: envelope.to,
            time_left: envelope.time_left,
            sent_ms: envelope.sent_ms,
            subject: TUNNEL_SUBJECT,
            payload: &packets,
        };
        garbled.extend(outgoing.encode());
    }
    garbled.into()
}

/// A relay may send anything. Its packets then belong to live tunnels, which random bytes would not.
#[test]
fn garbled_packets_cause_no_panic_and_no_lasting_failure() {
    for seed in 0..100 {
        let mut world = diamond();
        let mut rng = fastrand::Rng::with_seed(seed);
        world.tamper = Some(Box::new(move |frame| garble(frame, &mut rng)));
        for ticket in 0..40 {
            let from = ticket as usize % 2;
            world.request(from, 1 - from, 2.0, ticket).unwrap();
            world.run_for(0.1);
        }
        world.tamper = None;
        // A wrong time in a packet makes later ones seem late for two minutes.
        world.run_for(130.0);
        for from in 0..2 {
            assert_eq!(std::mem::take(&mut world.nodes[from].resolved).len(), 20, "seed {seed}");
            world.request(from, 1 - from, 2.0, 0).unwrap();
            world.run_for(2.0);
            let resolved = std::mem::take(&mut world.nodes[from].resolved);
            assert!(matches!(resolved[..], [(0, Ok(_))]), "seed {seed}: {resolved:?}");
        }
    }
}
