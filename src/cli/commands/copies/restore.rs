//! `zmesh restore`: imports a dump or a scheduled backup into a cluster.
//!
//! The whole dump is validated, and checked against the cluster, before anything is written. A pipe
//! or a download is read only once, so its contents are spooled to an unnamed temporary file.

use std::env;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use serde_json::json;
use zmesh::dump::{Counts, DumpError, Import, ImportError, Reader, RevivedCredentials};
use zmesh::keys::{KeyPair, read_key_pair};
use zmesh::{Effect, ErrorCode, kv};
use zmesh_copies::backup::{Backup, BackupName, BackupTarget, Location};

use super::backup;
use super::dump::{QUORUM, has_log, require_quorum, summarize, with_deadline};
use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::{Connect, Context};

/// The suggested next step after an interrupted restore.
const AGAIN: &str = "run the command again with --merge to resume";
/// The suggested next step when there is no space for the spool file.
const NO_SPACE: &str = "use a directory with more free space: TMPDIR=DIR zmesh restore ...";
/// The suggested next step when the store is full.
const STORE_FULL: &str = "raise the limit with `zmesh kv limits`; if a restore was killed, first wait \
                          5 minutes, after which the store drops its unfinished collection";
/// The suggested next step when the cluster is below feature level 4.
const OUTDATED: &str = "upgrade every member to feature level 4; a dump from before an upgrade can \
                        also be restored with the zmesh of the members' release";
/// Size of the read buffer in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// Arguments of `zmesh restore`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("1h")))]
pub(crate) struct Args {
    /// Dump file, `-` for standard input, or a backup target: a directory or s3://BUCKET/PREFIX.
    /// The dump is fully validated before anything is written; piped input and downloads are
    /// spooled to TMPDIR, or /var/tmp by default.
    file: PathBuf,
    /// The backup in the target, as `zmesh backup list` names it [default: the newest].
    #[arg(long, value_name = "NAME")]
    backup: Option<BackupName>,
    /// Restore into a non-empty cluster. Each key in the dump replaces the whole key of that name.
    /// A non-empty topic must match the start of the dump's topic, as after an interrupted restore,
    /// and receives the remaining records.
    #[arg(long)]
    merge: bool,
    /// Restore identities, rules and revocations, but none of the keys and tokens, which may have
    /// been revoked since.
    #[arg(long)]
    without_credentials: bool,
    /// Keep the services' join tokens valid. FILE is the old cluster's admin.token, or the key file
    /// of one of its administrators or members.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["merge", "without_credentials"])]
    keep_tokens: Option<PathBuf>,
    #[command(flatten)]
    connect: Connect,
}

impl Args {
    /// The argument, if it is a backup target rather than a dump.
    fn target(&self) -> Option<&str> {
        let text = self.file.to_str()?;
        let is_url = text.contains(":/") && !self.file.exists();
        let is_directory = text != "-" && self.file.is_dir();
        (is_url || is_directory || self.backup.is_some()).then_some(text)
    }
}

/// Runs `zmesh restore`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let holder = args.keep_tokens.as_deref().map(read_holder).transpose()?;
    let found = match args.target() {
        Some(target) => Some(backup::find(target, args.backup, args.merge, &args.connect).await?),
        None => None,
    };
    let (source, counts) = match &found {
        Some((target, backup)) => DumpSource::of_backup(target, backup, context)?,
        None => DumpSource::checked(&args.file, context)?,
    };
    let name = found.map(|(_, backup)| backup.name);
    let client = Client::connect(&args.connect).await?;
    let mut import = Import::new(&client.node);
    if args.merge {
        import = import.merge();
    }
    if args.without_credentials {
        import = import.without_credentials();
    }
    let mut import = holder.into_iter().fold(import, Import::keep_tokens);
    let restored = restore(&client, &mut import, &source, counts, context).await;
    client.close().await;
    import.revived_credentials().iter().for_each(warn_of_revival);
    let removed = restored?;
    if context.out.is_json() {
        let omitted = json!({ "removed_records": removed });
        let mut json = json!({ "restored": counts, "omitted": omitted });
        if import.has_restored_policy() == Some(true) {
            json["revived"] = json!(import.revived_credentials());
        }
        if let Some(name) = name {
            json["backup"] = json!(name);
        }
        return context.out.json(&json);
    }
    let summary = summarize(&Counts { records: counts.records.saturating_sub(removed), ..counts });
    let summary = summary + &name.map(|name| format!(" from {name}")).unwrap_or_default();
    context.out.text(&match removed {
        0 => format!("restored {summary}"),
        _ => format!(
            "restored {summary}\nnot restored: {removed} records that their topics no longer have; \
             to get them back, restore into an empty cluster"
        ),
    })
}

/// Restores the dump, and returns how many of its records their topics no longer have.
async fn restore(
    client: &Client,
    import: &mut Import,
    source: &DumpSource,
    counts: Counts,
    context: &Context,
) -> Result<u64, Failure> {
    if counts.topics + counts.records > 0 && !has_log(client).await {
        let message =
            "the dump has topics, but no node in this mesh runs the log; nothing was written";
        return Err(Failure::new(Exit::Refused, message).next("start nodes with the log enabled"));
    }
    let checked = async {
        require_quorum(client).await?;
        with_deadline(client, import.check(|| source.rewind())).await?.map_err(|it| unchecked(&it))
    };
    checked.await.map_err(|failure| failure.adding("nothing was written"))?;
    let reader = source.rewind().map_err(|error| refused(&source.name, 1, &error))?;
    let mut progress = ProgressMeter::at_terminal(context.out);
    let mut on_progress = |what: &str, done, total| progress.set(what, done, total);
    let restored = with_deadline(client, import.run(reader, counts, &mut on_progress)).await;
    warn_of_omissions(client, import).await;
    let (failure, effect) = match restored {
        Ok(Ok(())) => return Ok(import.removed_records()),
        Ok(Err(error)) => (failed(&error), error.effect()),
        Err(failure) => {
            import.abandon().await;
            (failure.next(AGAIN), Effect::Unknown)
        }
    };
    let written = import.written();
    Err(match (written == Counts::default(), effect) {
        (true, Effect::None) => failure.adding("nothing was written"),
        (true, Effect::Unknown) => failure.adding("no write is known to have succeeded"),
        (false, _) => failure.adding(&format!("{} have been written", summarize(&written))),
    })
}

/// Reads the keys of a former administrator or member from a token or a key file.
pub(super) fn read_holder(file: &Path) -> Result<KeyPair, Failure> {
    let of_token = zmesh::env::read_join_token(file).ok().and_then(|token| token.guest());
    of_token.map_or_else(|| read_key_pair(file), Ok).map_err(|_| {
        let message = "the file of --keep-tokens is neither a readable token nor a key file";
        Failure::new(Exit::Usage, message).next("pass the copy of the old cluster's admin.token")
    })
}

fn warn_of_revival(revived: &RevivedCredentials) {
    let RevivedCredentials { identity, role, keys, bearer_tokens, join_tokens, .. } = revived;
    let counts = [("keys", keys), ("bearer tokens", bearer_tokens), ("join tokens", join_tokens)];
    let counts = counts
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(what, count)| format!("{what}: {count}"));
    let counts = Vec::from_iter(counts).join(", ");
    tracing::warn!(
        "revived the credentials of {identity} ({role}; {counts}): revoke any that you had revoked since"
    );
}

/// Says what a merge has left as the cluster had it.
async fn warn_of_omissions(client: &Client, import: &Import) {
    for (topic, group) in import.kept_groups() {
        tracing::warn!(
            "the consumer group {group} of {topic} is in use or was restored before, so it keeps \
             its own options, position and dead letters, and may repeat finished jobs: see `zmesh \
             log groups show {topic} {group}`"
        );
    }
    if import.has_restored_policy() == Some(false) {
        let consequence = match client.node.access().read().await.map(|policy| policy.enforced) {
            Ok(true) => "only the cluster's own rules protect the restored data",
            Ok(false) => "enforcement is OFF, so every client can read and write the restored data",
            Err(_) => "the restored data may be open to every client",
        };
        tracing::warn!(
            "the dump's identities, rules, quotas and enforcement were not restored, because the \
             cluster has rules or enforcement of its own; {consequence}: see `zmesh access show`"
        );
    }
}

/// Converts an error of the check that precedes the restore.
fn unchecked(error: &ImportError) -> Failure {
    let is_unreachable =
        matches!(error, ImportError::Kv(kv::Error::Client(_)) | ImportError::Log(_));
    if is_unreachable { failed(error).next(QUORUM) } else { failed(error) }
}

fn failed(error: &ImportError) -> Failure {
    if let ImportError::Kv(error) = error {
        let failure = Failure::from_code(error.code(), error.effect(), error);
        if error.code() == ErrorCode::Outdated {
            return failure.next(OUTDATED);
        }
        return if error.code() == ErrorCode::QuotaExceeded {
            failure.next(format!("{STORE_FULL}; then run the command with --merge"))
        } else {
            failure.next(AGAIN)
        };
    }
    if let ImportError::Log(error) = error {
        return Failure::from_code(error.code(), error.effect(), error).next(AGAIN);
    }
    if let ImportError::Policy(cause) = error {
        let failure = Failure::from_code(cause.code(), cause.effect(), error);
        return failure.next(if let zmesh::access::Error::Rejected(_) = cause {
            "correct that, and run the command again"
        } else {
            "run the command again, with the key of an administrator"
        });
    }
    if let ImportError::NoSpace { .. } = error {
        let failure = Failure::from_code(ErrorCode::QuotaExceeded, Effect::None, error);
        return failure.next(STORE_FULL);
    }
    let failure = Failure::from_error(Exit::Refused, error);
    if let ImportError::Mirrored { .. } = error {
        return failure.next("restore into the mirror's source, or see `zmesh mirror status`");
    }
    if let ImportError::StoreInUse { .. } = error {
        let next = "restore into an empty cluster, or use --merge to overwrite existing keys";
        return failure.next(next);
    }
    if let ImportError::TopicInUse { .. } = error {
        let next = "restore into an empty cluster, or resume an interrupted restore with --merge";
        return failure.next(next);
    }
    if let ImportError::ScheduleDiffers { topic } = error {
        return failure.next(format!(
            "restore into an empty cluster; or stop the producers, note the pending records with \
             `zmesh log scheduled list {topic} --records`, process the others, delete the topic, run \
             the command with --merge, and schedule them again"
        ));
    }
    if let ImportError::IndexDiffers { .. } = error {
        return failure.next(
            "restore into an empty cluster; or stop the producers, process or save the records of \
             the conflicting topic, delete it, and run the command with --merge. Topics that are \
             partly restored stay unavailable until then",
        );
    }
    if let ImportError::TopicDiffers { .. } = error {
        return failure.next("restore into an empty cluster: this topic has different records");
    }
    failure.next(AGAIN)
}

/// A dump that can be re-read from its start.
#[derive(Debug)]
struct DumpSource {
    name: String,
    file: File,
    start: u64,
}

impl DumpSource {
    /// Validates a whole dump, so that a partial one is never restored.
    fn checked(file: &Path, context: &Context) -> Result<(Self, Counts), Failure> {
        let is_stdin = file == Path::new("-");
        let name = if is_stdin { "standard input".to_owned() } else { file.display().to_string() };
        let cannot = |error| Failure::new(Exit::Usage, format!("cannot open {name}: {error}"));
        let opened = if is_stdin {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(file)
        };
        let mut file = opened.map_err(cannot)?;
        let found = file.metadata().map_err(cannot)?;
        if !found.is_file() {
            return Self::spooled(name, file, 0, context);
        }
        let start = file.stream_position().map_err(cannot)?;
        let counts = check(&name, &file, found.len(), context)?;
        Ok((Self { name, file, start }, counts))
    }

    /// Validates the dump of a backup.
    fn of_backup(
        target: &BackupTarget,
        backup: &Backup,
        context: &Context,
    ) -> Result<(Self, Counts), Failure> {
        let location = target.location();
        let file = backup.name.dump_file();
        let checked = match location {
            Location::Directory(folder) => Self::checked(&folder.join(file), context),
            Location::S3 { .. } => Self::spooled(
                format!("{location}{file}"),
                target.read(backup),
                backup.bytes,
                context,
            ),
        };
        checked.map_err(|failure| {
            if failure.exit() == Exit::Corrupt {
                failure.next("choose another from `zmesh backup list` with --backup NAME")
            } else {
                failure
            }
        })
    }

    /// Validates a dump of about `bytes` bytes while it copies it to a temporary file.
    fn spooled(
        name: String,
        from: impl Read,
        bytes: u64,
        context: &Context,
    ) -> Result<(Self, Counts), Failure> {
        let folder = spool_dir();
        let spool = tempfile::tempfile_in(&folder).map_err(|error| {
            let message = format!("cannot spool {name} to {}: {error}", folder.display());
            Failure::new(Exit::Refused, message).next(NO_SPACE)
        })?;
        let counts = check(&name, Tee { from, to: &spool, folder: &folder }, bytes, context)?;
        Ok((Self { name, file: spool, start: 0 }, counts))
    }

    /// Returns a reader positioned at the start of the dump.
    fn rewind(&self) -> Result<Reader<BufReader<&File>>, DumpError> {
        let mut file = &self.file;
        file.seek(SeekFrom::Start(self.start))?;
        Reader::new(BufReader::with_capacity(BUFFER_BYTES, file))
    }
}

/// Returns the directory for spooling piped input, preferring one that is on disk.
fn spool_dir() -> PathBuf {
    let on_disk = || Some(PathBuf::from("/var/tmp")).filter(|folder| folder.is_dir());
    env::var_os("TMPDIR").map(PathBuf::from).or_else(on_disk).unwrap_or_else(env::temp_dir)
}

fn check(name: &str, input: impl Read, total: u64, context: &Context) -> Result<Counts, Failure> {
    let mut progress = ProgressMeter::at_terminal(context.out);
    let mut on_progress = |bytes| progress.set("bytes checked", bytes, total.max(bytes));
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    let mut reader = Reader::new(input).map_err(|error| refused(name, 1, &error))?;
    reader.check(&mut on_progress).map_err(|error| refused(name, reader.lines(), &error))
}

/// Converts an error that prevents the restore from starting.
fn refused(name: &str, line: u64, error: &DumpError) -> Failure {
    let message = format!("{name}: {error}");
    let nothing = "nothing was written";
    let refused = |message| Failure::new(Exit::Refused, message).adding(nothing);
    if let DumpError::Io(error) = error {
        return if error.kind() == ErrorKind::StorageFull {
            refused(message).next(NO_SPACE)
        } else {
            refused(message)
        };
    }
    if let DumpError::Newer { .. } = error {
        return refused(message).next("use a newer version of zmesh");
    }
    if let DumpError::Packed { unpack, .. } = error {
        return refused(message).next(format!("{unpack} FILE | zmesh restore -"));
    }
    // The other errors already include the line number.
    let message = if matches!(error, DumpError::Cut | DumpError::Damaged { .. }) {
        format!("{name}, line {line}: {error}")
    } else {
        message
    };
    Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message).adding(nothing)
}

/// A reader that also writes all data to a spool file.
struct Tee<'a, R> {
    from: R,
    to: &'a File,
    folder: &'a Path,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.to.write_all(&buffer[..count]).map_err(|error| {
            let message = format!("cannot spool to {}: {error}", self.folder.display());
            io::Error::new(error.kind(), message)
        })?;
        Ok(count)
    }
}
