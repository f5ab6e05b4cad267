//! Shell: The operations of a script that reach the log, and running a script that may have them.

use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};
use zmesh_base::timestamp::parse_due;
use zmesh_client::internals::*;
use zmesh_protocol::headers::Headers;

use super::{Fields, Script};
use crate::kv::{DeliveryTime, Error, Kv, OutboxTxn, Settled, Txn};
use crate::log::groups::Receipt;
use crate::log::{Log, Record, WithHeaders, is_name};

/// An `append` or an `ack`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Output {
    Append { topic: String, must_exist: bool, record: WithHeaders, when: Option<DeliveryTime> },
    Ack { topic: String, group: String, receipt: Receipt },
}

/// The result of [`Script::run`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Outcome {
    /// The result of the conditions, and of each step on keys. A `set` with a `ttl` has two steps.
    pub settled: Settled,
    /// Whether nothing ran, because a delivery had already been processed.
    pub was_processed: bool,
    /// Those deliveries, as the script names them. Any others are still to be processed.
    pub processed: Vec<String>,
    /// The offsets of each topic's records, if the script asks to `wait` for them.
    pub offsets: Vec<(String, Range<u64>)>,
}

impl Script {
    /// Runs the script.
    ///
    /// # Errors
    ///
    /// As [`OutboxTxn`], and with `wait` as [`Committed::offsets`](crate::kv::Committed::offsets).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction may or may not be committed.
    pub async fn run(&self, kv: &Kv, log: &Log) -> Result<Outcome, Error> {
        let txn = Txn::of_edit(kv, self.edit());
        if !self.has_outputs() {
            let settled = txn.await?;
            let processed = Vec::new();
            let offsets = Vec::new();
            return Ok(Outcome { settled, was_processed: false, processed, offsets });
        }
        let mut txn = OutboxTxn::from(txn);
        let mut deliveries = Vec::new();
        for (is_then, actions) in [(true, &self.then), (false, &self.otherwise)] {
            for output in actions.iter().filter_map(|action| action.output.as_ref()) {
                txn = output.add_to(txn, is_then, log);
                if let Output::Ack { topic, group, receipt } = output {
                    deliveries.push((topic, group, receipt));
                }
            }
        }
        let committed = txn.await?;
        let offsets = if self.waits { committed.offsets().await? } else { Vec::new() };
        let processed = committed.processed.iter().filter_map(|at| deliveries.get(*at as usize));
        let processed = processed
            .map(|&(topic, group, receipt)| receipt.path(&log.topic(topic).group(group)))
            .collect();
        let revision = committed.revision;
        let unmet = committed.unmet;
        let results = committed.results;
        let settled = Settled { revision, unmet, results };
        Ok(Outcome { settled, was_processed: committed.was_processed, processed, offsets })
    }

    pub(super) fn has_outputs(&self) -> bool {
        self.then.iter().chain(&self.otherwise).any(|action| action.output.is_some())
    }
}

impl Output {
    /// Parses an `append` or an `ack`.
    pub(super) fn parse(name: &str, mut fields: Fields) -> Result<Self, String> {
        let target = fields.take(name)?;
        if name == "ack" {
            fields.check(&["ack"])?;
            let expected = "a delivery, such as /v1/topics/TOPIC/groups/GROUP/deliveries/ID";
            let ack = target.as_str().and_then(Self::of_delivery);
            return ack.ok_or_else(|| fields.expected(name, expected, &target));
        }
        fields.check(&[
            "append",
            "value",
            "encoding",
            "key",
            "key_encoding",
            "headers",
            "existing",
            "deliver_after",
            "deliver_at",
        ])?;
        let topic = target.as_str().filter(|topic| is_name(topic.as_bytes()));
        let topic = topic.ok_or_else(|| fields.expected(name, "the name of a topic", &target))?;
        let key = fields.has("key").then(|| fields.key("key")).transpose()?;
        let must_exist = fields.has("existing") && fields.flag("existing")?;
        let headers = match fields.fields.remove("headers") {
            Some(headers) => serde_json::from_value::<Headers>(headers)
                .map_err(|error| fields.error("headers", &error.to_string()))?,
            None => Headers::new(),
        };
        let record = Record { key, value: fields.value("value")? }.with_headers(headers);
        Ok(Self::Append {
            topic: topic.to_owned(),
            must_exist,
            record,
            when: delivery_time(&mut fields)?,
        })
    }

    /// The item of `results`. An append takes the next of its topic's offsets.
    pub(super) fn report(&self, offsets: &mut [(String, Range<u64>)]) -> Value {
        let Self::Append { topic, when, .. } = self else { return json!({ "acked": true }) };
        if when.is_some() {
            return json!({ "scheduled": true });
        }
        let offset = offsets.iter_mut().find(|it| it.0 == *topic).and_then(|it| it.1.next());
        offset.map_or_else(
            || json!({ "appended": true }),
            |it| json!({ "appended": true, "offset": it }),
        )
    }

    fn of_delivery(path: &str) -> Option<Self> {
        let parts: Vec<_> = path.strip_prefix("/v1/topics/")?.split('/').collect();
        let [topic, "groups", group, "deliveries", receipt] = parts[..] else { return None };
        let receipt = Receipt::parse(receipt)?;
        (is_name(topic.as_bytes()) && is_name(group.as_bytes())).then(|| Self::Ack {
            topic: topic.to_owned(),
            group: group.to_owned(),
            receipt,
        })
    }

    fn add_to(&self, txn: OutboxTxn, is_then: bool, log: &Log) -> OutboxTxn {
        match self {
            Self::Append { topic, must_exist, record, when } => {
                let topic = log.topic(topic);
                let record = record.clone();
                let topic = if *must_exist { topic.existing() } else { topic };
                match *when {
                    None if is_then => txn.then_append(&topic, record),
                    None => txn.otherwise_append(&topic, record),
                    Some(when) if is_then => txn.then_schedule(&topic, record, when),
                    Some(when) => txn.otherwise_schedule(&topic, record, when),
                }
            }
            Self::Ack { topic, group, receipt } => {
                let claim = receipt.claim(&log.topic(topic).group(group));
                if is_then { txn.then_claim(claim) } else { txn.otherwise_claim(claim) }
            }
        }
    }
}

fn delivery_time(fields: &mut Fields) -> Result<Option<DeliveryTime>, String> {
    match (fields.fields.remove("deliver_after"), fields.fields.remove("deliver_at")) {
        (None, None) => Ok(None),
        (Some(value), None) => {
            let text = value.as_str().and_then(|text| humantime::parse_duration(text).ok());
            let delay = text.or_else(|| Duration::try_from_secs_f64(value.as_f64()?).ok());
            let invalid = || {
                fields.expected("deliver_after", "a duration, such as \"30s\", or seconds", &value)
            };
            delay.map(|it| Some(it.into())).ok_or_else(invalid)
        }
        (None, Some(value)) => {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            parse_due(&text).map(|it| Some(it.into())).map_err(|it| fields.error("deliver_at", it))
        }
        (Some(_), Some(_)) => {
            Err(fields.error("deliver_at", "cannot be combined with deliver_after"))
        }
    }
}
