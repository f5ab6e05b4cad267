//! Shell: The registry of a port's clients, and the `CLIENT` command on them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::sticky_weight;
use zmesh_node::Node;

use crate::access::Identity;
use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, Error, OK, require, shown};
use crate::port::credentials::Credentials;
use crate::time::{Clock, Time};

/// The user of a client without a token of the store.
pub(super) const DEFAULT_USER: &str = "default";
const NAME_BYTES_MAX: usize = 256;
const UNBLOCKED: Error = Error::new("UNBLOCKED client unblocked via CLIENT UNBLOCK");
const FILTERS: [&str; 7] = ["ADDR", "ID", "LADDR", "MAXAGE", "SKIPME", "TYPE", "USER"];
const TYPES: [&str; 6] = ["MASTER", "NORMAL", "PRIMARY", "PUBSUB", "REPLICA", "SLAVE"];

/// The clients of a port, by id.
#[derive(Debug)]
pub(super) struct Clients {
    all: BTreeMap<u64, Client>,
    /// The number of clients since startup.
    pub(super) total: u64,
    /// The high bits of each id, which distinguish the ports. JavaScript can represent the ids.
    prefix: u64,
    clock: Clock,
}

/// One connection.
#[derive(Debug, Default)]
pub(super) struct Client {
    pub(super) address: String,
    local_address: String,
    since: Time,
    pub(super) credentials: Option<Credentials>,
    pub(super) name: String,
    library: String,
    version: String,
    pub(super) database: u8,
    /// Ends the wait of a blocked client, with an error or as a timeout does.
    pub(super) unblock: Option<oneshot::Sender<Option<Error>>>,
    pub(super) is_subscribed: bool,
    /// Dropping it closes the connection.
    keep_open: Option<oneshot::Sender<()>>,
}

/// A client's entry in the registry. Dropping it removes the entry.
pub(super) struct ClientEntry<'a> {
    clients: &'a Mutex<Clients>,
    pub(super) id: u64,
}

/// A condition of `CLIENT LIST` or `CLIENT KILL` on a client and its id.
type ClientFilter = Box<dyn Fn(u64, &Client) -> bool>;

impl<'a> ClientEntry<'a> {
    /// Registers a client. The receiver completes when its connection has to close.
    pub(super) fn new(
        clients: &'a Mutex<Clients>,
        address: SocketAddr,
        local_address: SocketAddr,
    ) -> (Self, oneshot::Receiver<()>) {
        let Clients { all, total, prefix, clock } = &mut *clients.lock();
        *total += 1;
        let id = *prefix + *total;
        let (keep_open, killed) = oneshot::channel();
        let client = Client {
            address: address.to_string(),
            local_address: local_address.to_string(),
            since: clock.now(),
            keep_open: Some(keep_open),
            ..Client::default()
        };
        all.insert(id, client);
        (Self { clients, id }, killed)
    }
}

impl Drop for ClientEntry<'_> {
    fn drop(&mut self) {
        self.clients.lock().all.remove(&self.id);
    }
}

impl Clients {
    pub(super) fn new(node: &Node) -> Self {
        let random = sticky_weight(node.incarnation().to_string().as_bytes(), node.id());
        Self { all: BTreeMap::new(), total: 0, prefix: random >> 44 << 32, clock: node.clock() }
    }

    pub(super) fn get(&mut self, id: u64) -> &mut Client {
        self.all.entry(id).or_default()
    }

    pub(super) fn count(&self, is_counted: fn(&Client) -> bool) -> usize {
        self.all.values().filter(|client| is_counted(client)).count()
    }

    pub(super) fn disconnect_all(&mut self) {
        self.all.values_mut().for_each(|client| client.keep_open = None);
    }

    /// Runs a subcommand of `CLIENT` that concerns only the client `id`.
    pub(super) fn answer(&mut self, id: u64, args: &mut Args<'_>) -> Answer {
        let known = ["ID", "INFO", "GETNAME", "SETNAME", "SETINFO", "NO-EVICT", "NO-TOUCH"];
        let now = self.clock.now();
        let own = self.get(id);
        match args.option(&known).ok_or_else(|| args.unknown_subcommand())? {
            "ID" => return Ok(id.into()),
            "INFO" => return Ok(own.line(id, now).into()),
            "GETNAME" => return Ok(Some(own.name.as_str()).filter(|name| !name.is_empty()).into()),
            "SETNAME" => own.name = name(args.word()?)?,
            "SETINFO" if args.flag("LIB-NAME") => own.library = name(args.word()?)?,
            "SETINFO" if args.flag("LIB-VER") => own.version = name(args.word()?)?,
            // `NO-EVICT` and `NO-TOUCH` have no effect, because nothing is ever evicted.
            _ => require(args.option(&["ON", "OFF"]).is_some(), Error::SYNTAX)?,
        }
        Ok(OK)
    }

    /// Runs `CLIENT LIST`, `KILL` or `UNBLOCK` for the client `caller`, and returns a line for each
    /// client that it applies to. With `only`, those are the clients of this identity.
    pub(super) fn apply(
        &mut self,
        caller: u64,
        only: Option<&Identity>,
        args: &mut Args<'_>,
    ) -> Answer<String> {
        let now = self.clock.now();
        let mut error = None;
        let subcommand = args.option(&["KILL", "LIST", "UNBLOCK"]).ok_or(Error::SYNTAX)?;
        let filters: Vec<ClientFilter> = if subcommand == "UNBLOCK" {
            let id = u64::try_from(args.integer()?);
            let reason = args.option(&["TIMEOUT", "ERROR"]);
            require(args.is_empty(), "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")?;
            error = (reason == Some("ERROR")).then_some(UNBLOCKED);
            vec![Box::new(move |other, _| id == Ok(other))]
        } else if subcommand == "KILL" && args.len() <= 1 {
            let address = shown(args.word()?).into_owned();
            vec![Box::new(move |_, client| client.address == address)]
        } else {
            filters(args, caller, subcommand == "KILL", now)?
        };
        let mut lines = String::new();
        for (id, client) in &mut self.all {
            let is_open = client.keep_open.is_some();
            let applies = is_open && client.is_of(only) && filters.iter().all(|it| it(*id, client));
            let is_affected = applies
                && match subcommand {
                    "KILL" => client.keep_open.take().is_some(),
                    "LIST" => true,
                    _ => client.unblock.take().is_some_and(|it| it.send(error.clone()).is_ok()),
                };
            lines.extend(is_affected.then(|| client.line(*id, now)));
        }
        Ok(lines)
    }
}

fn filters(
    args: &mut Args<'_>,
    caller: u64,
    mut skips_caller: bool,
    now: Time,
) -> Answer<Vec<ClientFilter>> {
    let mut all: Vec<ClientFilter> = Vec::new();
    while !args.is_empty() {
        match args.option(&FILTERS).ok_or(Error::SYNTAX)? {
            "ID" => {
                let mut ids = vec![args.integer()?];
                while args.clone().integer().is_ok() {
                    ids.push(args.integer()?);
                }
                ids.sort_unstable();
                require(ids[0] > 0, "ERR client-id should be greater than 0")?;
                all.push(Box::new(move |id, _| ids.binary_search(&id.cast_signed()).is_ok()));
            }
            "MAXAGE" => {
                let age = args.count()? as u64;
                all.push(Box::new(move |_, client| (now - client.since).as_secs() >= age));
            }
            "SKIPME" => skips_caller = args.option(&["NO", "YES"]).ok_or(Error::SYNTAX)? == "YES",
            "TYPE" => {
                let kind = args.option(&TYPES).ok_or("ERR Unknown client type")?;
                all.push(Box::new(move |_, client| {
                    kind == if client.is_subscribed { "PUBSUB" } else { "NORMAL" }
                }));
            }
            field => {
                let text = shown(args.word()?).into_owned();
                all.push(Box::new(move |_, client| match field {
                    "ADDR" => client.address == text,
                    "LADDR" => client.local_address == text,
                    _ => client.user() == text,
                }));
            }
        }
        require(all.len() <= FILTERS.len(), Error::SYNTAX)?;
    }
    all.push(Box::new(move |id, _| !skips_caller || id != caller));
    Ok(all)
}

impl Client {
    /// Clears what `RESET` clears.
    pub(super) fn reset(&mut self) {
        (self.credentials, self.name, self.database, self.is_subscribed) = Default::default();
    }

    fn is_of(&self, only: Option<&Identity>) -> bool {
        only.is_none() || only == self.credentials.as_ref().map(Credentials::identity)
    }

    fn user(&self) -> &str {
        self.credentials.as_ref().and_then(Credentials::user).unwrap_or(DEFAULT_USER)
    }

    fn line(&self, id: u64, now: Time) -> String {
        let Self { address, local_address, name, library, version, database, .. } = self;
        let user = self.user();
        let age = (now - self.since).as_secs();
        let flags = if self.unblock.is_some() {
            'b'
        } else if self.is_subscribed {
            'P'
        } else {
            'N'
        };
        format!(
            "id={id} addr={address} laddr={local_address} name={name} age={age} flags={flags} db={database} user={user} lib-name={library} lib-ver={version}\n"
        )
    }
}

/// Validates a name, which must be safe to print in a line of `CLIENT LIST`.
pub(super) fn name(word: &[u8]) -> Answer<String> {
    require(
        word.iter().all(u8::is_ascii_graphic),
        "ERR Client names cannot contain spaces, newlines or special characters.",
    )?;
    require(word.len() <= NAME_BYTES_MAX, "ERR a name has at most 256 bytes")?;
    Ok(String::from_utf8_lossy(word).into_owned())
}
