//! The parts of a dump that `zmesh restore` selects, and what it says about them beforehand.

use zmesh_commands::log::is_name;
use zmesh_copies::dump::{DumpSelection, ImportPlan, PlannedTopic};

use crate::cli::output::failure::{Exit, Failure};

/// The topics of key-value buckets and of object stores begin with these.
const BUCKETS: [&str; 2] = ["KV_", "OBJ_"];
/// More topics would push the rest of a plan off the screen.
const LISTED_TOPICS: usize = 20;
const REPEATS: &str =
    "consumers repeat the jobs and transactions since the dump, and cancelled jobs return";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Parts")]
pub(super) struct PartArgs {
    /// Restore this topic, queue or stream into the running cluster, and nothing else. Can be repeated.
    #[arg(long, visible_alias = "stream", value_name = "NAME")]
    topic: Vec<String>,
    /// The same for a key-value bucket or an object store of JetStream.
    #[arg(long, value_name = "NAME")]
    bucket: Vec<String>,
    /// The same for the keys with this prefix, as far as the store lacks them.
    #[arg(long)]
    prefix: Vec<String>,
    /// Give the one selected part another name or prefix, so that the original stays as it is.
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
}

impl PartArgs {
    /// Returns `None` for the whole dump.
    pub(super) fn selection(&self) -> Result<Option<DumpSelection>, Failure> {
        let parts = self.topic.len() + self.bucket.len() + self.prefix.len();
        if self.new_name.is_some() && parts != 1 {
            return Err(Failure::new(
                Exit::Usage,
                "--as needs exactly one --topic, --bucket or --prefix",
            ));
        }
        let mut selection = DumpSelection::default();
        for (name, new_name) in self.topics().into_iter().flatten() {
            if let Some(name) = [&name, &new_name].into_iter().find(|it| !is_name(it.as_bytes())) {
                let message = format!(
                    "{name:?} is no topic name, which has letters, digits, `.`, `_` and `-`"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            selection = selection.topic(name, new_name);
        }
        for prefix in &self.prefix {
            selection =
                selection.prefix(prefix.clone(), self.new_name.as_ref().unwrap_or(prefix).clone());
        }
        Ok((parts > 0).then_some(selection))
    }

    /// Fails if the dump lacks a part.
    pub(super) fn check(&self, plan: &ImportPlan) -> Result<(), Failure> {
        let is_planned = |name: &str| plan.topics.iter().any(|it| it.name == name);
        let names = self.topic.iter().map(|it| format!("topic {it}"));
        let names = names.chain(self.bucket.iter().map(|it| format!("bucket {it}")));
        let mut missing =
            names.zip(self.topics()).filter(|(_, all)| !all.iter().any(|it| is_planned(&it.1)));
        let keys =
            (plan.keys == 0 && !self.prefix.is_empty()).then(|| "key with that prefix".to_owned());
        missing.next().map(|it| it.0).or(keys).map_or(Ok(()), |what| {
            Err(Failure::new(Exit::Refused, format!("the dump has no {what}"))
                .next("check the name, or choose an earlier backup from `zmesh backup list` with --backup NAME"))
        })
    }

    /// For each topic and bucket, the names that it may have in the dump, with those in the cluster.
    fn topics(&self) -> Vec<Vec<(String, String)>> {
        let names = |kind: &str, name: &String| {
            // The name of a stream has `~` for a dot.
            let native = |name: &String| format!("{kind}{}", name.replace('~', "."));
            (native(name), native(self.new_name.as_ref().unwrap_or(name)))
        };
        let topics = self.topic.iter().map(|it| vec![names("", it)]);
        topics
            .chain(self.bucket.iter().map(|it| BUCKETS.map(|kind| names(kind, it)).into()))
            .collect()
    }
}

/// Describes what a restore will change, one line for each part.
pub(super) fn describe(plan: &ImportPlan, replaces: bool) -> Vec<String> {
    let ImportPlan { keys, existing_keys, topics, .. } = plan;
    let fate = if replaces { "replaced" } else { "kept" };
    let keys =
        (*keys > 0).then(|| format!("keys: {} new, {existing_keys} {fate}", keys - existing_keys));
    let topic = |PlannedTopic { name, exists, records, existing_records, .. }: &PlannedTopic| {
        let state = if *exists { "exists" } else { "is new" };
        format!(
            "topic {name}: {state}, and gets {} of {records} records",
            records - existing_records
        )
    };
    let rest = topics.len().saturating_sub(LISTED_TOPICS);
    let rest = (rest > 0).then(|| format!("and {rest} more topics"));
    let repeats =
        topics.iter().any(|it| it.records > it.existing_records).then(|| REPEATS.to_owned());
    let topics = topics.iter().take(LISTED_TOPICS).map(topic);
    keys.into_iter().chain(topics).chain(rest).chain(repeats).collect()
}
