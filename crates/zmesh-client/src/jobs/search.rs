//! Shell: Finds the jobs of a queue by their id, key, payload, result or error.
//!
//! A search reads the pages of a list, so a member answers other requests between any two of them.

use std::borrow::Cow;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_commands::log::jobs::token_and_keep;
use zmesh_commands::log::{PAGE_ROWS_MAX, WithHeaders};

use super::id::JobId;
use super::status::readable;
use super::{Error, JobPage, JobState, JobStatus, Jobs};
use crate::paged::page_size;

/// A shorter text would occur by chance in the digits of generated ids.
const ID_PART_BYTES_MIN: usize = 8;

/// A search for jobs, created by [`Jobs::search`].
#[derive(Clone, Debug)]
#[must_use = "nothing is searched until `next_page` is called"]
pub struct JobSearch {
    jobs: Jobs,
    text: String,
    only: Option<JobState>,
    step: SearchStep,
    /// The number of jobs that the caller still wants.
    wanted: usize,
    searched: u64,
}

#[derive(Clone, Debug)]
enum SearchStep {
    LookUp,
    List { state: JobState, from: Option<String> },
    End,
}

impl Jobs {
    /// Finds the jobs whose id, key, payload, result or error contains `text`, ignoring case and
    /// spaces. The job whose id it is comes first, without a search.
    ///
    /// The states are searched in the order of [`JobState::ALL`]. A job that changes its state
    /// meanwhile can be found twice, or be missed if it returns to an earlier one.
    pub fn search(&self, text: &str) -> JobSearch {
        JobSearch {
            jobs: self.clone(),
            text: text.trim().to_owned(),
            only: None,
            step: SearchStep::LookUp,
            wanted: usize::MAX,
            searched: 0,
        }
    }
}

impl JobSearch {
    /// Searches only the jobs in this state [default: all].
    pub fn state(self, state: impl Into<Option<JobState>>) -> Self {
        Self { only: state.into(), ..self }
    }

    /// Ends the search after this many jobs were found [default: no limit].
    pub fn limit(self, limit: impl Into<Option<usize>>) -> Self {
        Self { wanted: limit.into().unwrap_or(usize::MAX), ..self }
    }

    /// Continues at the [`rest`](Self::rest) of an earlier search.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for any other text.
    pub fn from(self, rest: &str) -> Result<Self, Error> {
        let (state, from) = rest.split_once('.').unwrap_or((rest, ""));
        let state =
            state.parse().map_err(|_| Error::Invalid(format!("{rest:?} continues no search")))?;
        let from = Some(from.to_owned()).filter(|it| !it.is_empty());
        Ok(Self { step: SearchStep::List { state, from }, ..self })
    }

    /// Searches up to a thousand further jobs, and returns those that match, which may be none.
    /// Returns `None` at the end.
    ///
    /// # Errors
    ///
    /// As [`Jobs::list`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not skip a page.
    #[erased]
    pub async fn next_page(&mut self) -> Result<Option<Vec<JobStatus>>, Error> {
        let found = match self.step.clone() {
            _ if self.wanted == 0 => return Ok(None),
            SearchStep::End => return Ok(None),
            SearchStep::LookUp => self.look_up().await?,
            SearchStep::List { state, from } => self.list(state, from.as_deref()).await?,
        };
        self.wanted -= found.len();
        Ok(Some(found))
    }

    /// The number of jobs that it has examined.
    pub const fn searched(&self) -> u64 {
        self.searched
    }

    /// Where the jobs that follow the last page start, if there may be any.
    pub fn rest(&self) -> Option<String> {
        let SearchStep::List { state, from } = &self.step else { return None };
        Some(format!("{state}.{}", from.as_deref().unwrap_or_default()))
    }

    async fn look_up(&mut self) -> Result<Vec<JobStatus>, Error> {
        let found = match self.named_job().await {
            Err(Error::Invalid(_) | Error::Unknown) => None,
            found => found?,
        };
        let is_generated = self.text.parse().is_ok_and(|id: JobId| id.token.is_some());
        self.step = if is_generated && found.is_some() {
            SearchStep::End
        } else {
            SearchStep::List { state: self.only.unwrap_or(JobState::ALL[0]), from: None }
        };
        Ok(Vec::from_iter(found.filter(|job| self.only.is_none_or(|it| it == job.state))))
    }

    /// The job whose id is the text. A mere number is an offset, which is not the id of every job.
    async fn named_job(&self) -> Result<Option<JobStatus>, Error> {
        let job = self.jobs.job(&self.text)?.resolved().await?;
        if job.id.token.is_some() { job.status().await.map(Some) } else { Ok(None) }
    }

    async fn list(&mut self, state: JobState, from: Option<&str>) -> Result<Vec<JobStatus>, Error> {
        let text = folded(&self.text);
        let mut limit = PAGE_ROWS_MAX;
        let (found, searched, next) = loop {
            let JobPage { jobs, next } = self.jobs.page(state, from, limit).await?;
            let searched = jobs.len() as u64;
            let is_new = |job: &JobStatus| !self.was_looked_up(job) && matches(job, &text);
            let found = Vec::from_iter(jobs.into_iter().enumerate().filter(|it| is_new(&it.1)));
            // Only a page that ends before the first surplus job says where that is.
            match found.get(self.wanted) {
                Some((surplus, _)) => limit = page_size(*surplus, PAGE_ROWS_MAX),
                None => break (found, searched, next),
            }
        };
        self.searched += searched;
        let later = JobState::ALL.into_iter().skip_while(|it| *it != state).nth(1);
        self.step = match (next, later.filter(|_| self.only.is_none())) {
            (from @ Some(_), _) => SearchStep::List { state, from },
            (None, Some(state)) => SearchStep::List { state, from: None },
            (None, None) => SearchStep::End,
        };
        Ok(found.into_iter().map(|(_, job)| job).collect())
    }

    fn was_looked_up(&self, job: &JobStatus) -> bool {
        let has_token = |it: &WithHeaders| token_and_keep(&it.headers).is_some();
        job.id == self.text && job.record.as_ref().is_none_or(has_token)
    }
}

/// Whether any part of a job contains a [folded] text.
fn matches(job: &JobStatus, text: &str) -> bool {
    let contains = |part: &[u8]| folded(&unescaped(part)).contains(text);
    // JSON shows bytes in base64, although they may be mostly text.
    let is_in_value = |value: &Bytes| {
        let json = readable(value);
        contains(&json) || json != value && contains(value)
    };
    let record = job.record.as_ref().map(|it| &it.record);
    let is_generated = || job.id.parse::<JobId>().is_ok();
    let is_part_of_id = || text.len() >= ID_PART_BYTES_MIN || !is_generated();
    job.id == text
        || folded(&job.id).contains(text) && is_part_of_id()
        || record.and_then(|it| it.key.as_deref()).is_some_and(contains)
        || record.map(|it| &it.value).into_iter().chain(&job.result).any(is_in_value)
        || job.failure.as_ref().is_some_and(|it| contains(it.error.as_bytes()))
}

/// Many encoders of JSON escape all characters beyond ASCII.
fn unescaped(bytes: &[u8]) -> Cow<'_, str> {
    let text = String::from_utf8_lossy(bytes);
    if text.contains("\\u")
        && let Ok(value) = serde_json::from_str::<serde_json::Value>(&text)
    {
        return format!("{text}{value}").into();
    }
    text
}

/// Removes what differs between two ways to write the same payload.
fn folded(text: &str) -> String {
    let mut text = text.to_lowercase();
    text.retain(|it| !it.is_whitespace() && it != '\\');
    text
}
