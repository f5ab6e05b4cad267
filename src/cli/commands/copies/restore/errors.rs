//! The failures of `zmesh restore`, each with its next step.

use zmesh::dump::{DumpError, Import, ImportError};
use zmesh::{Effect, ErrorCode};

use crate::cli::output::failure::{Exit, Failure};

/// The suggested next step after an interrupted restore.
const RESUME: &str = "run the command again with --resume";
/// The suggested next step when the cluster's topic cannot take the records.
pub(super) const RENAMED: &str =
    "restore that --topic or --bucket alone, under an unused name, with --as NEW";
/// The suggested next step when the store is full.
const STORE_FULL: &str = "raise the limit with `zmesh kv limits`; if a restore was killed, first wait \
                          5 minutes, after which the store drops its unfinished collection";
/// The suggested next step when the cluster lacks a feature that the restore needs.
const OUTDATED: &str = "upgrade every member";
/// The suggested next step when the dump is not that of the interrupted restore.
const SAME_DUMP: &str = "if one was interrupted, name the same parts and the same file, or its backup \
                         with --backup NAME; otherwise restore what was lost with --topic, --bucket or --prefix";

/// How a restore that has failed is continued.
pub(super) fn again(import: &Import) -> &'static str {
    if import.is_unfinished() { RESUME } else { "run the command again" }
}

pub(super) fn failed(error: &ImportError, import: &Import) -> Failure {
    let again = again(import);
    let refused = || Failure::from_error(Exit::Refused, error);
    match error {
        // The dump has been validated, so only a new name can make a line invalid.
        ImportError::Dump(DumpError::Line { .. }) => {
            Failure::from_error(Exit::Usage, error).next("choose another prefix for --as")
        }
        ImportError::IndexDiffers { .. } => refused().next(format!(
            "{RENAMED}; or stop the producers, process or save the records of the conflicting \
             topic, delete it, and {again}. Topics that are partly restored stay unavailable until then"
        )),
        ImportError::Interrupted => refused().next(RESUME),
        ImportError::KeysExist { .. } => refused().next(
            "restore them under another prefix with --prefix PREFIX --as NEW, or replace them with --merge",
        ),
        ImportError::Kv(cause) => {
            let failure = Failure::from_code(cause.code(), cause.effect(), cause);
            if cause.code() == ErrorCode::Outdated {
                failure.next(OUTDATED)
            } else if cause.code() == ErrorCode::QuotaExceeded {
                failure.next(format!("{STORE_FULL}; then {again}"))
            } else {
                failure.next(again)
            }
        }
        ImportError::Log(cause) => Failure::from_code(cause.code(), cause.effect(), cause).next(again),
        ImportError::Mirrored { .. } => {
            refused().next("restore into the mirror's source, or see `zmesh mirror status`")
        }
        ImportError::NoSpace { .. } => {
            Failure::from_code(ErrorCode::QuotaExceeded, Effect::None, error).next(STORE_FULL)
        }
        ImportError::NotInterrupted => refused().next(SAME_DUMP),
        ImportError::Policy(cause) => {
            let failure = Failure::from_code(cause.code(), cause.effect(), error);
            failure.next(if let zmesh::access::Error::Rejected(_) = cause {
                "correct that, and run the command again"
            } else {
                "run the command again, with the key of an administrator"
            })
        }
        ImportError::ScheduleDiffers { topic } => refused().next(format!(
            "{RENAMED}; or stop the producers, note the scheduled records with \
             `zmesh log scheduled list {topic} --records`, process the others, delete the topic, \
             {again}, and schedule them again"
        )),
        ImportError::StoreInUse { .. } => {
            refused().next("restore only what was lost, with --topic, --bucket or --prefix")
        }
        ImportError::TopicDiffers { .. }
        | ImportError::TopicInUse { .. }
        | ImportError::TopicPassed { .. } => refused().next(RENAMED),
        ImportError::TopicUnfinished { .. } => {
            refused().next("name the backup of the interrupted restore with --backup NAME")
        }
        ImportError::Dump(_) | _ => refused().next(again),
    }
}
