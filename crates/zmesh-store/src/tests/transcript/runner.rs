//! Applies the cases as a follower does, and describes what each has done.

use std::collections::BTreeSet;

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_replica::internals::*;

use super::super::timed::Timed;
use super::cases::{self, Line};
use crate::codec::Row;
use crate::draft::Counted;
use crate::kv::command::{Eviction, KeyRange, Limits};
use crate::kv::table::{SetEviction, SetLimits};
use crate::mvcc::KeyStore;
use crate::redis::batch::{BatchEnd, Outcome, RedisBatch, SpooledOutcome};
use crate::redis::scripts::needs_lua;
use crate::replica::{Attempt, Effects, StateMachine};
use crate::restricted::owner;

/// Longer replies are cut, and followed by a digest.
const SHOWN_BYTES_MAX: usize = 40;

/// The transcript of a feature level.
pub(super) fn run(level: u32) -> Vec<String> {
    let mut runner = Runner::new(level);
    let describe = |line| match line {
        Line::Case(text) => runner.clone().apply(&text).0,
        Line::Directive(text) => {
            runner.follow(text, level);
            format!("! {text}")
        }
        Line::Section(title) => {
            runner = Runner::new(level);
            format!("== {title}")
        }
        Line::Setup(text) => match runner.apply(text) {
            (line, Counted { work_max, memory_max: usize::MAX, .. }) => {
                format!("> {line} | limits {work_max}")
            }
            (line, it) => format!("> {line} | limits {} {}", it.work_max, it.memory_max),
        },
    };
    cases::all().into_iter().map(describe).collect()
}

#[derive(Clone)]
struct Runner {
    world: Timed,
    /// What the last `_watch` has returned.
    watched: Vec<(u64, Bytes)>,
}

impl Runner {
    fn new(level: u32) -> Self {
        let mut world = Timed { level, ..Timed::without_clock() };
        world.stamp(world.port_time, Some(0));
        Self { world, watched: Vec::new() }
    }

    fn follow(&mut self, directive: &str, level: u32) {
        let world = &mut self.world;
        match directive.split_once(' ').unwrap_or((directive, "")) {
            ("evict", "") => {
                world.apply(&SetEviction { eviction: Eviction::Expiring }.request().unwrap());
            }
            ("history", count) => {
                let history_changes_max = count.parse().unwrap();
                world.command(&SetLimits {
                    limits: Limits { history_changes_max, ..Limits::default() },
                });
            }
            ("level", level) => world.level = level.parse().unwrap(),
            ("limit", bytes) => {
                let bytes_max = bytes.parse().unwrap();
                world.command(&SetLimits { limits: Limits { bytes_max, ..Limits::default() } });
            }
            ("pass", millis) => world.pass(millis.parse().unwrap()),
            ("upgrade", "") => world.level = level,
            _ => panic!("unknown directive: {directive}"),
        }
    }

    /// Applies one batch, and returns its line.
    fn apply(&mut self, text: &str) -> (String, Counted) {
        let batch = self.batch(text);
        let before = self.world.machine.store.clone();
        let prepared = batch.commands.iter().any(|it| needs_lua(it)).then(|| self.prepare(&batch));
        let entry = prepared.clone().unwrap_or_else(|| batch.encode());
        let (response, counted) = Counted::during(|| self.replicate(&entry));
        let machine = &self.world.machine;
        let spooled =
            SpooledOutcome::decode(&response).and_then(|it| machine.spool.get(it.id, owner(None)));
        let outcome = Outcome::decode(spooled.clone().unwrap_or(response)).unwrap();

        let mut parts = describe_outcome(&outcome, batch.commands.len());
        parts.extend(spooled.map(|it| format!("spooled {}", it.len())));
        parts.extend(prepared.map(|it| format!("record #{:08x}", crc32c::crc32c(&it))));
        parts.push(match counted.free_work {
            0 => format!("work {}", counted.work),
            free => format!("work {}+{free}", counted.work),
        });
        if Feature::LargeRedis.is_enabled_at(self.world.level) {
            parts.push(format!("memory {}/{}", counted.changed_bytes, counted.peak_bytes));
        }
        parts.extend(describe_rows(&before, &machine.store));
        if !outcome.numbered.is_empty() {
            self.watched = outcome.numbered;
        }
        (format!("{text} => {}", parts.join(" | ")), counted)
    }

    fn replicate(&mut self, entry: &Bytes) -> Bytes {
        let mut effects = Effects::at_level(self.world.level);
        effects.set_awaited(false);
        self.world.index += 1;
        self.world.machine.apply(self.world.index, entry, &mut effects)
    }

    /// The batch that a port would send.
    fn batch(&self, text: &str) -> RedisBatch {
        let (mode, commands) = text.split_once(": ").unwrap_or(("", text));
        assert!(["", "multi", "resp3"].contains(&mode), "{text}");
        RedisBatch {
            is_resp3: mode == "resp3",
            database: Some(0),
            watched: (mode == "multi").then(|| self.watched.clone()),
            commands: cases::commands(commands, |key| self.dump(key)),
            allows_spooling: Feature::LargeRedis.is_enabled_at(self.world.level),
            ..self.world.batch("")
        }
    }

    fn dump(&self, key: &str) -> Bytes {
        let batch = self.world.batch(&format!("dump {key}"));
        let reply = self.world.clone().outcome(&batch).replies.remove(0);
        let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        reply.slice(start..start.max(reply.len() - 2))
    }

    fn prepare(&self, batch: &RedisBatch) -> Bytes {
        let attempt = self.world.machine.preparer(0, 8 << 20)(&batch.encode_scripted(), false);
        let Some(Attempt::Prepared(prepared)) = attempt else { panic!("{attempt:?}") };
        prepared
    }
}

fn describe_outcome(outcome: &Outcome, commands: usize) -> Vec<String> {
    let Outcome { replies, numbered, end, published, lookups: [hits, misses], .. } = outcome;
    let mut parts = vec![shown(&replies.concat())];
    parts.extend(
        (replies.len() != commands).then(|| format!("ran {} of {commands}", replies.len())),
    );
    parts.extend(match end {
        BatchEnd::Again | BatchEnd::Conflict | BatchEnd::Writes => Some(format!("{end:?}")),
        BatchEnd::Blocked(it) => {
            Some(format!("Blocked {} {:?} {:?}", it.millis, it.keys, it.words))
        }
        BatchEnd::Done => None,
        BatchEnd::Failed(error) => Some(format!("Failed {}", shown(error.text().as_bytes()))),
    });
    parts.extend((!numbered.is_empty()).then(|| format!("numbered {numbered:?}")));
    parts.extend((!published.is_empty()).then(|| format!("published {published:?}")));
    parts.extend((hits + misses > 0).then(|| format!("hits {hits}/{}", hits + misses)));
    parts
}

/// Describes the rows that have changed, or all rows if the history does not reach back.
fn describe_rows(before: &KeyStore, after: &KeyStore) -> Option<String> {
    let (label, rows): (_, BTreeSet<_>) = if after.revision == before.revision {
        return None;
    } else if after.first > before.revision {
        ("all rows", after.rows(&KeyRange::all(), false).map(|(row, _)| row).collect())
    } else {
        let events = after.events.newest().take_while(|it| it.revision() > before.revision);
        ("rows", events.map(|it| it.key()).collect())
    };
    let digest = rows.iter().fold(0, |digest, row| {
        let value = after.value(row);
        let numbers = after.get(row).map(|it| (it.created, it.version()));
        let head = format!("{} {:?} {numbers:?}", row.len(), value.map(<[u8]>::len));
        let fields = [head.as_bytes(), *row, value.unwrap_or_default()];
        fields.into_iter().fold(digest, crc32c::crc32c_append)
    });
    let growth = i128::from(after.bytes()) - i128::from(before.bytes());
    Some(format!("{label} {} {growth:+} #{digest:08x}", rows.len()))
}

fn shown(resp: &[u8]) -> String {
    let text = |it: &[u8]| it.trim_ascii_end().escape_ascii().to_string().replace("\\r\\n", " ");
    if resp.len() <= SHOWN_BYTES_MAX {
        return text(resp);
    }
    format!("{}.. #{:08x}", text(&resp[..SHOWN_BYTES_MAX / 2]), crc32c::crc32c(resp))
}
