//! `zmesh key`: generates keys and manages the allow-list. These commands only edit files; running
//! nodes reload the allow-list themselves.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::Serialize;
use zmesh::NodeId;
use zmesh::keys::{
    Allowed, KeyFileError, KeyPair, PublicKey, Role, read_allow_list, read_key_pair,
};
use zmesh_transport::keys::{put_in_allow_list, read_sound_allow_list, write_key_pair};

use crate::cli::Context;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::process::give_to_owner_of;

/// Subcommands of `zmesh key`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Generate a key pair and print its public key.
    New(KeyFile),
    /// Print the public key of a key pair.
    Show(KeyFile),
    /// Add a public key to the allow-list.
    Allow(Allow),
    /// Revoke one key, or all keys of a name.
    Revoke(RevokeKeyArgs),
    /// List the entries of the allow-list.
    List(ListKeysArgs),
}

/// The location of a key pair.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyFile {
    /// Key pair file; a node with data directory DATA uses DATA/node.key.
    #[arg(env = "ZMESH_KEY_FILE", value_name = "FILE")]
    file: PathBuf,
}

/// The location of an allow-list.
#[derive(Debug, clap::Args)]
struct AllowListArgs {
    /// Allow-list file; a node with data directory DATA uses DATA/node.allow.
    #[arg(long, env = "ZMESH_ALLOW_LIST", value_name = "FILE")]
    allow_list: PathBuf,
}

/// Arguments of `zmesh key allow`.
#[derive(Debug, clap::Args)]
pub(crate) struct Allow {
    /// Owner of the key: the node's name, or any name for a person or a client program.
    name: NodeId,
    /// Public key, as printed by `zmesh key show`.
    key: PublicKey,
    /// Role to grant to the key's owner.
    #[arg(long, value_enum, default_value_t = Role::Client)]
    role: Role,
    /// Expiry time of the key, such as 2027-01-31T00:00:00Z [default: never].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_rfc3339_weak)]
    until: Option<SystemTime>,
    #[command(flatten)]
    list: AllowListArgs,
}

/// Arguments of `zmesh key revoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct RevokeKeyArgs {
    /// Public key to revoke, or a name to revoke all of its keys.
    #[arg(value_name = "KEY|NAME")]
    whose: String,
    #[command(flatten)]
    list: AllowListArgs,
}

/// Arguments of `zmesh key list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListKeysArgs {
    #[command(flatten)]
    list: AllowListArgs,
}

/// Runs `zmesh key`.
pub(crate) fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::New(args) => {
            let pair = KeyPair::generate().map_err(KeyFileError::New)?;
            write_key_pair(&args.file, &pair)?;
            let dir = args.file.with_file_name(".");
            if dir.join(zmesh_server::host::GROUPS_FILE).exists() {
                give_to_owner_of(&dir, &args.file);
            }
            print(&pair, context)
        }
        Command::Show(args) => print(&read_key_pair(&args.file)?, context),
        Command::Allow(args) => allow(args),
        Command::Revoke(args) => revoke(args),
        Command::List(args) => list(args, context),
    }
}

fn print(pair: &KeyPair, context: &Context) -> Result<(), Failure> {
    if context.out.is_json() {
        context.out.json(&serde_json::json!({ "public": pair.public() }))
    } else {
        context.out.text(&pair.public().to_string())
    }
}

fn allow(args: &Allow) -> Result<(), Failure> {
    let Allow { name, key, role, until, list } = args;
    let allowed = Allowed { node: name.clone(), role: *role, until: *until };
    let before = read_allow_list(&list.allow_list).unwrap_or_default();
    edit(&list.allow_list, &[(*key, allowed)])?;
    if let Some(Allowed { node, role, .. }) = before.get(key).filter(|it| it.node != *name) {
        tracing::warn!("this replaces the entry of {node} ({role}), which had the same key");
    }
    Ok(())
}

/// Edits the allow-list that nodes actually read: the target of a symbolic link. The file keeps its
/// owner and permissions, because a node that cannot read it would miss a revocation.
fn edit(path: &Path, entries: &[(PublicKey, Allowed)]) -> Result<(), Failure> {
    let target = path.is_symlink().then(|| path.canonicalize().ok()).flatten();
    let path = target.as_deref().unwrap_or(path);
    let before = fs::metadata(path);
    put_in_allow_list(path, entries)?;
    let Ok(before) = before else {
        give_to_owner_of(&path.with_file_name("."), path);
        return Ok(());
    };
    let owner = std::os::unix::fs::chown(path, Some(before.uid()), Some(before.gid()));
    if let Err(error) = fs::set_permissions(path, before.permissions()).and(owner) {
        tracing::warn!(file = %path.display(), %error, "the allow-list has a new owner or mode: \
                                                        check that the node can read it");
    }
    Ok(())
}

/// Whether any line resembles an entry or the header of an allow-list, however invalid it is.
fn resembles_allow_list(content: &[u8]) -> bool {
    // Without its zero bytes, UTF-16 reads as ASCII.
    let text = String::from_utf8_lossy(content).replace('\0', "");
    text.lines().any(|line| {
        let words: Vec<_> = line.split_whitespace().take(3).collect();
        let is_role = |word: &&str| <Role as clap::ValueEnum>::from_str(word, true).is_ok();
        line.contains("NAME ROLE KEY")
            || words.get(1).is_some_and(is_role)
            || words.get(2).is_some_and(|word| word.parse::<PublicKey>().is_ok())
    })
}

/// Revokes a key, or all keys of a name. An unlisted key is added as revoked, because a peer
/// address may have allowed it.
fn revoke(args: &RevokeKeyArgs) -> Result<(), Failure> {
    let path = &args.list.allow_list;
    let revoked = |node: &NodeId| Allowed { node: node.clone(), role: Role::Revoked, until: None };
    // An invalid line must never prevent a revocation.
    let (list, invalid) = match read_sound_allow_list(path) {
        Err(error) if error.is_missing() => Default::default(),
        read => read?,
    };
    if !invalid.is_empty() && fs::read(path).is_ok_and(|content| !resembles_allow_list(&content)) {
        let message = format!("{} is not an allow-list; nothing was revoked", path.display());
        return Err(Failure::new(Exit::Usage, message)
            .next("specify the node's allow-list, such as DATA/node.allow, with --allow-list"));
    }
    for error in invalid {
        tracing::warn!(file = %path.display(), %error, "invalid line in the allow-list");
    }
    let lines: Vec<_> = match args.whose.parse::<PublicKey>() {
        Ok(key) => {
            let unknown = || NodeId::new("unknown").expect("a valid node id");
            let node = list.get(&key).map_or_else(unknown, |allowed| allowed.node.clone());
            vec![(key, revoked(&node))]
        }
        Err(_) => {
            let theirs = list.iter().filter(|(_, it)| it.node.as_str() == args.whose);
            theirs.map(|(key, it)| (*key, revoked(&it.node))).collect()
        }
    };
    if lines.is_empty() {
        let message = format!("{} has no key for {}", path.display(), args.whose);
        return Err(Failure::new(Exit::Refused, message).next(
            "specify the key itself: `zmesh peers` shows the keys of nodes, and a node logs \
             the keys that it rejects",
        ));
    }
    edit(path, &lines)
}

fn list(args: &ListKeysArgs, context: &Context) -> Result<(), Failure> {
    let list = read_allow_list(&args.list.allow_list)?;
    let rows = list.iter().map(|(key, allowed)| Row { key: *key, allowed: allowed.clone() });
    context.out.table_or_json(&rows.collect::<Vec<_>>())
}

#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    allowed: Allowed,
    key: PublicKey,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] = &["node", "role", "key", "until"];

    fn cells(&self) -> Vec<String> {
        let Allowed { node, role, until } = &self.allowed;
        let until = until.map(|until| humantime::format_rfc3339_seconds(until).to_string());
        let until = until.unwrap_or_else(|| "-".to_owned());
        vec![node.to_string(), role.to_string(), self.key.to_string(), until]
    }
}
