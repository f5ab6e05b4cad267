//! Submits commands from the tables of a state machine to a running cluster.
//!
//! A new row needs a rule in the grammar, and is then part of this traffic.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::marker::PhantomData;

use bytes::Bytes;
use zmesh::replica::Client;
use zmesh_mesh::internals::*;

use super::grammar::{Expansion, Symbol};
use super::machines::Fuzzed;

/// The most queries whose answers one command may depend on.
const QUERIES_MAX: usize = 12;

/// A generator, which knows the outcomes of its earlier commands.
pub struct Traffic<M> {
    /// The rows and texts that it does not submit.
    omitted: &'static [&'static str],
    outcomes: Vec<(Symbol, Bytes)>,
    index: u64,
    machine: PhantomData<fn() -> M>,
}

impl<M: Fuzzed> Traffic<M> {
    /// Generates all commands but those with these rows or texts.
    pub const fn without(omitted: &'static [&'static str]) -> Self {
        Self { omitted, outcomes: Vec::new(), index: 1, machine: PhantomData }
    }

    /// Submits a command in the notation of the grammar, in which `$topic` is `topic`. Returns the
    /// rows that have succeeded.
    pub async fn submit(
        &mut self,
        client: &Client,
        text: &'static str,
        topic: &str,
        seed: u64,
    ) -> Vec<&'static str> {
        let Some((rows, command)) = self.generate(client, text, topic, seed).await else {
            return Vec::new();
        };
        let Ok((_, applied)) = client.command(command).await else { return Vec::new() };
        let successes = M::successes(rows, &applied.response);
        // The grammar reads outcomes as the sessions encode them.
        let outcome =
            Bytes::from([&[0][..], &applied.index.to_le_bytes(), &applied.response].concat());
        self.outcomes.extend(successes.iter().map(|row| (*row, outcome.clone())));
        self.index = applied.index;
        successes
    }

    /// The grammar cannot wait for an answer, so this repeats it until it has had all that it asks for.
    async fn generate(
        &self,
        client: &Client,
        text: &'static str,
        topic: &str,
        seed: u64,
    ) -> Option<(Vec<Symbol>, Bytes)> {
        let mut answers = BTreeMap::new();
        let now = client.node().wall().unix_ms();
        let topic = [&[u8::try_from(topic.len()).ok()?], topic.as_bytes()].concat();
        // Collections take their ids from the seed of a batch, which a port never repeats.
        let fixed = [("index", self.index), ("now", now), ("seed", seed)]
            .map(|(name, it)| (name, it.to_string().into()));
        let fixed = BTreeMap::from_iter(fixed.into_iter().chain([("topic", topic.into())]));
        for _ in 0..QUERIES_MAX {
            let (rows, command, missing) = self.expand(text, seed, &fixed, &answers);
            let Some(query) = missing else {
                let text = String::from_utf8_lossy(&command);
                let is_omitted =
                    self.omitted.iter().any(|it| rows.contains(it) || text.contains(it));
                return (!is_omitted).then(|| (rows, command.clone()));
            };
            answers.insert(query.clone(), client.query(query).await.ok()?.1.response);
        }
        None
    }

    /// Returns the rows, the command, and the first query that has no answer.
    fn expand(
        &self,
        text: &'static str,
        seed: u64,
        fixed: &BTreeMap<Symbol, Bytes>,
        answers: &BTreeMap<Bytes, Bytes>,
    ) -> (Vec<Symbol>, Bytes, Option<Bytes>) {
        let missing = RefCell::new(None);
        let ask = |query: &Bytes| {
            answers.get(query).cloned().unwrap_or_else(|| {
                missing.borrow_mut().get_or_insert_with(|| query.clone());
                Bytes::new()
            })
        };
        let mut expansion = Expansion {
            grammar: &M::rules().0,
            rng: &mut fastrand::Rng::with_seed(seed),
            ask: &ask,
            outcomes: &self.outcomes,
            fixed: fixed.clone(),
            rows: Vec::new(),
        };
        let command = expansion.generate(text);
        // A `$rule` is omitted like a row.
        expansion.rows.extend(self.omitted.iter().filter(|it| expansion.fixed.contains_key(*it)));
        (expansion.rows, command, missing.take())
    }
}
