//! A topic that is deleted and made again, under a reader who stores how far he has read.
//!
//! One client writes and deletes, so it knows what the topic has to have. An offset in one topic is
//! none in the next of its name: whoever forgets that leaves out records.

use zmesh::log::groups::Start;
use zmesh::log::{Error, Record, Topic};

use super::Desk;
use crate::plan::Mutant;

const TOPIC: &str = "remade";
const CURSOR: &str = "reader";

impl Desk {
    /// Appends records, and deletes the topic now and then.
    pub(super) async fn remake(mut self) {
        let topic = self.log().topic(TOPIC);
        while self.is_open() {
            self.rest(300).await;
            if self.rng.u8(..12) > 0 {
                let value = bytes::Bytes::from(self.value().to_string());
                let appended = self.in_time(topic.append(Record::new(value.clone()))).await;
                if self.note_outcome("append to remade", &appended, Error::effect).is_done() {
                    self.oracle.trace.line(format_args!("c{}: remade has {value:?}", self.client));
                    self.oracle.kept(value);
                }
                continue;
            }
            self.oracle.forget_kept();
            // As long as nobody knows whether it was deleted, nothing new may be lost with it.
            while let Err(error) = self.in_time(topic.delete()).await {
                self.oracle.trace.line(format_args!("c{}: delete: {error}", self.client));
                if error.code() == zmesh::ErrorCode::TopicUnknown || self.oracle.is_over() {
                    break;
                }
            }
            self.oracle.trace.line(format_args!("c{}: remade is deleted", self.client));
        }
    }

    /// Reads the topic, from where the cursor is in it.
    pub(super) async fn read_remade(mut self) {
        let log = self.log();
        let mut offset = 0;
        loop {
            self.oracle = self.oracle.at_present();
            let topic = log.topic(TOPIC);
            if let Err(error) = self.read_on(&topic, &mut offset).await {
                self.oracle.trace.line(format_args!("c{}: remade: {error}", self.client));
            }
            self.rest(100).await;
        }
    }

    /// Returns after some records, or with the error that ends the reading.
    async fn read_on(&mut self, topic: &Topic, offset: &mut u64) -> Result<(), Error> {
        let cursor = topic.cursor(CURSOR);
        if self.mutant != Some(Mutant::OffsetOfAnyTopic) {
            *offset = cursor.load().await?.unwrap_or(0);
        }
        self.oracle.trace.line(format_args!("c{}: reads remade from {offset}", self.client));
        let mut tail = topic.tail(Start::Offset(*offset));
        for _ in 0..self.rng.u8(1..10) {
            let stored = loop {
                match tail.next().await {
                    Err(error) if error.is_retryable() => {}
                    stored => break stored?,
                }
            };
            // Who waits at the beginning of the topic gets that of the next cluster if this one ends
            // meanwhile. No value is written twice, so it cannot be taken for another.
            self.oracle.at_present().found(stored.record.value);
            *offset = stored.offset + 1;
        }
        self.oracle.trace.line(format_args!("c{}: has read remade up to {offset}", self.client));
        cursor.store(*offset).await
    }
}
