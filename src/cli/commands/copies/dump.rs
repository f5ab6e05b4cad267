//! `zmesh dump`: exports a cluster's data as text.
//!
//! The file is written under a temporary name until it is complete and synced, and never overwrites
//! an existing file. A failed dump leaves nothing behind. Only its owner may read the file.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tempfile::NamedTempFile;
use zmesh::dump::{Counts, Export, ExportError, Report};
use zmesh::kv::{self, KeyRange, Kv};
use zmesh::replica::ClientError;
use zmesh::{Effect, ErrorCode};

use crate::cli::connect::client::Client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::output::terminal;
use crate::cli::{Connect, Context, interrupted};

/// The suggested next step when there is no quorum.
pub(crate) const QUORUM: &str =
    "see `zmesh status --all`: more than half of the members must be up, with disk space";
/// How long to wait for a quorum before the work starts.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the write buffer in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// Arguments of `zmesh dump`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("1h")))]
pub(crate) struct Args {
    /// Output file, which must not exist; omit it or use `-` for standard output.
    file: Option<PathBuf>,
    /// Dump only keys: no topics, feeds, records that wait in the outbox, or access policy.
    #[arg(long)]
    keys_only: bool,
    /// Dump only keys with this prefix. Implies --keys-only.
    #[arg(long)]
    prefix: Option<String>,
    /// Dump the keys as of this revision. Implies --keys-only. Restoring the dump with
    /// `zmesh restore --merge` reverts later changes to those keys.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh dump`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let file = args.file.as_deref().filter(|file| *file != Path::new("-"));
    let mut target = DumpDestination::open(file)?;
    let client = Client::connect(&args.connect).await?;
    let dumped = dump(&client, args, &mut target, context).await;
    client.close().await;
    let report = dumped?;
    target.persist()?;
    let Report { counts, cursors, consumer_groups, removed_records, .. } = report;
    match (file, context.out.is_json()) {
        // Standard output carries the dump itself.
        (None, _) => {
            if let Some(omitted) = omitted(&report) {
                drop(writeln!(terminal::stderr(), "warning: {omitted}"));
            }
            Ok(())
        }
        (Some(file), true) => context.out.json(&json!({
            "file": file,
            "counts": counts,
            "omitted": {
                "leased_keys": counts.leased,
                "cursors": cursors,
                "consumer_groups": consumer_groups,
                "removed_records": removed_records,
            },
        })),
        (Some(file), false) => {
            let omitted = omitted(&report).map(|it| format!("\n{it}")).unwrap_or_default();
            context.out.text(&format!("{}: {}{omitted}", file.display(), summarize(&counts)))
        }
    }
}

/// Describes what the cluster has that the dump does not, if there is anything.
fn omitted(report: &Report) -> Option<String> {
    let all = [
        (report.counts.leased, "leased keys or locks"),
        (report.removed_records, "records that were removed before the dump had read them"),
        (report.cursors, "cursors"),
        (report.consumer_groups, "consumer groups"),
    ];
    let some = all.iter().filter(|(count, _)| *count > 0);
    let some: Vec<_> = some.map(|(count, what)| format!("{count} {what}")).collect();
    (!some.is_empty()).then(|| format!("not in the dump: {}", some.join(", ")))
}

/// Fails if the store has no quorum, which the command's timeout would report only as slowness.
pub(crate) async fn require_quorum(client: &Client) -> Result<(), Failure> {
    let timeout = client.time_left().mul_f32(0.8).min(QUORUM_TIMEOUT);
    let state = with_deadline(client, Kv::new(&client.node).with_timeout(timeout).state()).await?;
    let failure = match &state {
        Ok(_) => return Ok(()),
        // `Failure` already prints the code in front of the message.
        Err(kv::Error::Client(ClientError::Refused { code, message })) => {
            Failure::coded(Exit::of(*code, Effect::None), *code, message)
        }
        Err(error) => Failure::from_code(error.code(), Effect::None, error),
    };
    Err(failure.next(QUORUM))
}

async fn dump(
    client: &Client,
    args: &Args,
    target: &mut DumpDestination,
    context: &Context,
) -> Result<Report, Failure> {
    require_quorum(client).await?;
    let mut export = Export::new(&client.node, args.connect.cluster.clone());
    if args.keys_only {
        export = export.keys_only();
    } else if !has_log(client).await {
        export = export.without_log();
    }
    if let Some(prefix) = &args.prefix {
        export = export.range(KeyRange::prefix(prefix.clone()));
    }
    if let Some(revision) = args.revision {
        export = export.at(revision);
    }
    let mut progress = ProgressMeter::at_terminal(context.out);
    let mut on_progress = |what: &str, done, total| progress.set(what, done, total);
    let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, &mut *target);
    // Backups write to the same type, so the export is compiled once.
    let out: &mut dyn Write = &mut buffered;
    with_deadline(client, export.write_with_report(out, &mut on_progress))
        .await?
        .map_err(|error| failed(&error, args))
}

/// Summarizes the contents of a dump.
pub(crate) fn summarize(counts: &Counts) -> String {
    let Counts { keys, leased, topics, records } = counts;
    let leased = match leased {
        0 => String::new(),
        leased => format!(" ({leased} leased keys were skipped)"),
    };
    format!("{keys} keys{leased}, {records} records of {topics} topics")
}

/// Whether any node in the mesh runs the log.
pub(crate) async fn has_log(client: &Client) -> bool {
    client.settle().await;
    let has_groups = |groups: &String| groups != "0";
    client
        .node
        .peers()
        .iter()
        .any(|it| it.labels.get(zmesh_commands::log::GROUPS_LABEL).is_some_and(has_groups))
}

/// Runs `work` until it completes, the command times out, or a signal interrupts it.
pub(crate) async fn with_deadline<T>(
    client: &Client,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    let work = async {
        tokio::select! {
            done = work => Ok(done),
            () = interrupted() => Err(Failure::new(Exit::Refused, "interrupted")),
        }
    };
    tokio::time::timeout(client.time_left(), work).await.unwrap_or_else(|_| {
        let message = format!("did not finish within {:?}", client.timeout());
        Err(Failure::new(Exit::Unreachable, message).next("increase --timeout"))
    })
}

/// The next step after a failed read.
fn remedy(code: ErrorCode) -> &'static str {
    if code == ErrorCode::Refused {
        "dump only what you may read (--prefix), or use the key of an administrator"
    } else {
        QUORUM
    }
}

fn failed(error: &ExportError, args: &Args) -> Failure {
    if let ExportError::Kv(error) = error {
        let failure = Failure::from_code(error.code(), Effect::None, error);
        return failure.next(match (error, args.revision) {
            (kv::Error::Failed(kv::Failure::Compacted { first }), Some(_)) => {
                format!("use the oldest available revision: --revision {first}")
            }
            (kv::Error::Failed(kv::Failure::Compacted { .. }), None) => {
                "run the command again".to_owned()
            }
            (kv::Error::Failed(kv::Failure::Behind { .. }), _) => {
                "see `zmesh kv state` for the current revision".to_owned()
            }
            _ => remedy(error.code()).to_owned(),
        });
    }
    if let ExportError::Log(error) = error {
        return Failure::from_code(error.code(), Effect::None, error).next(remedy(error.code()));
    }
    if let ExportError::TopicRemade { .. } | ExportError::JobsRemoved { .. } = error {
        return Failure::from_error(Exit::Refused, error).next("run the command again");
    }
    if let ExportError::Output(error) = error
        && error.kind() == ErrorKind::BrokenPipe
    {
        return Failure::new(Exit::Refused, "the output was closed before the dump was complete");
    }
    Failure::from_error(Exit::Refused, error)
}

/// The destination of a dump.
#[derive(Debug)]
enum DumpDestination {
    /// A temporary file, deleted on drop, and its final path.
    Draft(NamedTempFile, PathBuf),
    Stdout(terminal::EscapingStream<io::Stdout>),
    /// A named pipe or a device.
    Stream(File),
}

impl DumpDestination {
    fn open(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(file) = file else {
            terminal::make_stdout_private();
            return Ok(Self::Stdout(terminal::stdout()));
        };
        let refused = |error: io::Error| {
            Failure::new(Exit::Refused, format!("cannot create {}: {error}", file.display()))
        };
        match file.metadata() {
            Ok(found) if found.is_file() || found.is_dir() => return Err(exists(file)),
            Ok(_) => {
                let opened = OpenOptions::new().write(true).open(file);
                return opened.map(Self::Stream).map_err(refused);
            }
            Err(_) => {}
        }
        let mut name = file.file_name().unwrap_or_default().to_owned();
        name.push(".");
        let mut draft = tempfile::Builder::new();
        // A dump has every secret that the store has.
        draft.prefix(&name).suffix(".part").permissions(Permissions::from_mode(0o600));
        let draft = draft.tempfile_in(folder(file)).map_err(refused)?;
        Ok(Self::Draft(draft, file.to_owned()))
    }

    /// Syncs a completed dump and moves it to its final path.
    fn persist(self) -> Result<(), Failure> {
        let Self::Draft(draft, file) = self else { return Ok(()) };
        let refused = |error: &io::Error| {
            if error.kind() == ErrorKind::AlreadyExists {
                return exists(&file);
            }
            Failure::new(Exit::Refused, format!("cannot save {}: {error}", file.display()))
        };
        draft.as_file().sync_all().map_err(|error| refused(&error))?;
        draft.persist_noclobber(&file).map_err(|failed| refused(&failed.error))?;
        let folder = File::open(folder(&file)).and_then(|folder| folder.sync_all());
        folder.map_err(|error| refused(&error))
    }
}

fn exists(file: &Path) -> Failure {
    let message = format!("{} already exists", file.display());
    Failure::new(Exit::Refused, message).next("choose a file that does not exist")
}

/// The directory of a file.
fn folder(file: &Path) -> &Path {
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

impl Write for DumpDestination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Draft(file, _) => file.write(bytes),
            Self::Stdout(stdout) => stdout.write(bytes),
            Self::Stream(file) => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Draft(file, _) => file.flush(),
            Self::Stdout(stdout) => stdout.flush(),
            Self::Stream(file) => file.flush(),
        }
    }
}
