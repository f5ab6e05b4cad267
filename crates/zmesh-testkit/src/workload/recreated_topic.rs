//! A topic that is deleted and recreated while a reader stores its position in a cursor.
//!
//! One client both appends and deletes, so it knows what the topic must contain. Offsets are not
//! valid across a recreation, and a reader that reuses one skips records.

use zmesh::log::groups::Start;
use zmesh::log::{Error, Record, Topic};

use super::Workload;
use crate::plan::Mutant;

const TOPIC: &str = "remade";
const CURSOR: &str = "reader";

impl Workload {
    /// Appends records, and occasionally deletes the topic.
    pub(super) async fn append_and_delete(mut self) {
        let topic = self.log().topic(TOPIC);
        while self.should_continue() {
            self.pause(300).await;
            if self.rng.u8(..12) > 0 {
                let value = bytes::Bytes::from(self.value().to_string());
                let appended = self.within_timeout(topic.append(Record::new(value.clone()))).await;
                if self
                    .note_outcome("append to recreated topic", &appended, Error::effect)
                    .is_done()
                {
                    self.oracle
                        .trace
                        .line(format_args!("c{}: recreated topic has {value:?}", self.client));
                    self.oracle.kept(value);
                }
                continue;
            }
            self.oracle.forget_kept();
            // Append nothing while the outcome of the deletion is unknown, since it could still
            // delete new records.
            while let Err(error) = self.within_timeout(topic.delete()).await {
                self.oracle.trace.line(format_args!("c{}: delete: {error}", self.client));
                if error.code() == zmesh::ErrorCode::TopicUnknown || self.oracle.is_replaced() {
                    break;
                }
            }
            self.oracle.trace.line(format_args!("c{}: recreated topic deleted", self.client));
        }
    }

    /// Reads the topic from the cursor's position.
    pub(super) async fn read_recreated(mut self) {
        let log = self.log();
        let mut offset = 0;
        loop {
            self.oracle = self.oracle.for_current_cluster();
            let topic = log.topic(TOPIC);
            if let Err(error) = self.read_on(&topic, &mut offset).await {
                self.oracle.trace.line(format_args!("c{}: recreated topic: {error}", self.client));
            }
            self.pause(100).await;
        }
    }

    /// Reads a few records and stores the cursor.
    async fn read_on(&mut self, topic: &Topic, offset: &mut u64) -> Result<(), Error> {
        let cursor = topic.cursor(CURSOR);
        if self.mutant != Some(Mutant::OffsetOfAnyTopic) {
            *offset = cursor.load().await?.unwrap_or(0);
        }
        self.oracle
            .trace
            .line(format_args!("c{}: reading recreated topic from {offset}", self.client));
        let mut tail = topic.tail(Start::Offset(*offset));
        for _ in 0..self.rng.u8(1..10) {
            let stored = loop {
                match tail.next().await {
                    Err(error) if error.is_retryable() => {}
                    stored => break stored?,
                }
            };
            // After a rebuild, a reader waiting at the start of the topic receives the new
            // cluster's records, so attribute the record to the current cluster. Values are unique,
            // so they cannot be confused.
            self.oracle.for_current_cluster().found(stored.record.value);
            *offset = stored.offset + 1;
        }
        self.oracle
            .trace
            .line(format_args!("c{}: read recreated topic up to {offset}", self.client));
        cursor.store(*offset).await
    }
}
