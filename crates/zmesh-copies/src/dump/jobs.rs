//! Shell: The ancestors of a topic and the states of its jobs, as they are dumped and restored.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_commands::log::ancestry::{ANCESTORS_MAX, TopicAncestor};
use zmesh_commands::log::jobs::{JobPlace, shortened_traceback};

use super::line::JobsLine;
use crate::log::groups::JobFailure;
use crate::log::schedule::IDS_MAX;
use crate::log::table::{ListAncestors, ListJobNotes, RestoreJobNotes, SetAncestors};
use crate::log::{Error, Refusal, Topic, TopicView, is_name, request};

/// The topic itself, and then those from which it was restored.
#[erased]
pub(super) async fn ancestry(topic: &Topic, view: &TopicView) -> Result<Vec<TopicAncestor>, Error> {
    let client = topic.client().await?.pinned().await?;
    let own = TopicAncestor {
        cluster: client.cluster().unwrap_or_default(),
        id: view.id,
        end: view.next,
    };
    let query = ListAncestors { topic: topic.name_bytes().try_into()?, id: view.id };
    let earlier = match request::query(&client, query).await {
        Err(Error::Refused(Refusal::TopicRemade { .. } | Refusal::TopicUnknown)) => Vec::new(),
        earlier => earlier?,
    };
    // An interrupted restore has not reached their ends.
    let earlier = earlier.into_iter().map(|it| TopicAncestor { end: it.end.min(view.next), ..it });
    Ok([own].into_iter().chain(earlier).collect())
}

#[erased]
pub(super) async fn set_ancestors(
    topic: &Topic,
    id: u64,
    mut ancestors: Vec<TopicAncestor>,
) -> Result<(), Error> {
    ancestors.truncate(ANCESTORS_MAX);
    let command = SetAncestors { topic: topic.name_bytes().try_into()?, id, ancestors };
    request::command(&*topic.client().await?, command).await
}

/// Reads the notes of a consumer group, and the lowest offset that it has not read; or with an empty
/// name, the cancellations. What has been deleted has none.
#[erased]
pub(super) async fn notes(
    topic: &Topic,
    group: &str,
) -> Result<(Vec<JobsLine>, Option<u64>), Error> {
    let mut lines = Vec::new();
    let mut unread = None;
    let mut next = Some(JobPlace::default());
    while let Some(from) = next {
        let name = Bytes::from(group.to_owned()).try_into()?;
        let query = ListJobNotes { topic: topic.name_bytes().try_into()?, group: name, from };
        let page = match request::query(&*topic.client().await?, query).await {
            Err(Error::Refused(Refusal::OptionsChanged | Refusal::TopicUnknown)) => {
                return Ok((Vec::new(), None));
            }
            page => page?,
        };
        unread.get_or_insert(page.unread);
        next = page.next;
        if page.start > 0 || !page.notes.is_empty() {
            let topic = topic.name().to_owned();
            lines.push(JobsLine {
                topic,
                group: group.to_owned(),
                start: page.start,
                notes: page.notes,
            });
        }
    }
    Ok((lines, unread))
}

impl JobsLine {
    /// Checks the names, and shortens the texts to what the log keeps.
    pub(super) fn checked(mut self) -> Result<Self, String> {
        if !is_name(self.topic.as_bytes())
            || !self.group.is_empty() && !is_name(self.group.as_bytes())
        {
            return Err("a name is invalid".to_owned());
        }
        if self.notes.len() > IDS_MAX as usize {
            return Err(format!("a line has at most {IDS_MAX} notes"));
        }
        for attempt in self.notes.iter_mut().flat_map(|note| &mut note.attempt) {
            let JobFailure { error, consumer, time, .. } = &attempt.failure;
            attempt.failure = JobFailure::new(error, consumer.clone(), *time);
            attempt.traceback = shortened_traceback(&attempt.traceback).to_owned();
        }
        Ok(self)
    }

    #[erased]
    pub(super) async fn restore(self, topic: &Topic) -> Result<(), Error> {
        let Self { group, start, notes, .. } = self;
        let id = topic.view().await?.id;
        let group = Bytes::from(group).try_into()?;
        let command =
            RestoreJobNotes { topic: topic.name_bytes().try_into()?, id, group, start, notes };
        request::command(&*topic.client().await?, command).await
    }
}
