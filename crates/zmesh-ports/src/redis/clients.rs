//! Shell: The registry of connected clients, and the `CLIENT` command.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::access::Identity;
use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, Error, OK, require};
use crate::port::credentials::Credentials;

/// The user of a client without a token of the store.
pub(super) const DEFAULT_USER: &str = "default";
const NAME_BYTES_MAX: usize = 256;
const UNBLOCKED: Error = Error::new("UNBLOCKED client unblocked via CLIENT UNBLOCK");

/// The clients of a port, by id.
#[derive(Debug, Default)]
pub(super) struct Clients {
    all: BTreeMap<u64, Client>,
    /// The number of clients since startup, which is also the last id assigned.
    pub(super) total: u64,
}

/// One connection.
#[derive(Debug, Default)]
pub(super) struct Client {
    address: String,
    pub(super) credentials: Option<Credentials>,
    pub(super) name: String,
    library: String,
    version: String,
    pub(super) database: u8,
    /// Ends the wait of a blocked client, with an error or as a timeout does.
    pub(super) unblock: Option<oneshot::Sender<Option<Error>>>,
    pub(super) is_subscribed: bool,
}

/// A client's entry in the registry. Dropping it removes the entry.
pub(super) struct ClientEntry<'a> {
    clients: &'a Mutex<Clients>,
    pub(super) id: u64,
}

impl<'a> ClientEntry<'a> {
    pub(super) fn new(clients: &'a Mutex<Clients>, address: String) -> Self {
        let Clients { all, total } = &mut *clients.lock();
        *total += 1;
        all.insert(*total, Client { address, ..Client::default() });
        Self { clients, id: *total }
    }
}

impl Drop for ClientEntry<'_> {
    fn drop(&mut self) {
        self.clients.lock().all.remove(&self.id);
    }
}

impl Clients {
    pub(super) fn get(&mut self, id: u64) -> &mut Client {
        self.all.entry(id).or_default()
    }

    pub(super) fn count(&self, is_counted: fn(&Client) -> bool) -> usize {
        self.all.values().filter(|client| is_counted(client)).count()
    }

    /// Runs `CLIENT` for the client `id`. If the policy restricts it, it sees only the clients of
    /// its own identity.
    pub(super) fn answer(&mut self, id: u64, caller: &Credentials, args: &mut Args<'_>) -> Answer {
        let only = (!caller.rights().is_unrestricted()).then(|| caller.identity());
        if args.flag("UNBLOCK") {
            return self.unblock(only, args);
        }
        let known = ["ID", "INFO", "LIST", "GETNAME", "SETNAME", "SETINFO", "NO-EVICT", "NO-TOUCH"];
        let own = self.get(id);
        match args.option(&known).ok_or_else(|| args.unknown_subcommand())? {
            "ID" => return Ok(id.into()),
            "INFO" => return Ok(own.line(id).into()),
            "GETNAME" => return Ok(Some(own.name.as_str()).filter(|name| !name.is_empty()).into()),
            "LIST" => {
                args.end()?;
                let visible = self.all.iter().filter(|(_, client)| client.is_of(only));
                return Ok(visible.map(|(id, client)| client.line(*id)).collect::<String>().into());
            }
            "SETNAME" => own.name = name(args.word()?)?,
            "SETINFO" if args.flag("LIB-NAME") => own.library = name(args.word()?)?,
            "SETINFO" if args.flag("LIB-VER") => own.version = name(args.word()?)?,
            // `NO-EVICT` and `NO-TOUCH` have no effect, because nothing is ever evicted.
            _ => require(args.option(&["ON", "OFF"]).is_some(), Error::SYNTAX)?,
        }
        Ok(OK)
    }

    fn unblock(&mut self, only: Option<&Identity>, args: &mut Args<'_>) -> Answer {
        let (id, reason) = (args.integer()?, args.option(&["TIMEOUT", "ERROR"]));
        require(args.is_empty(), "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")?;
        let client = u64::try_from(id).ok().and_then(|id| self.all.get_mut(&id));
        let unblock = client.filter(|it| it.is_of(only)).and_then(|it| it.unblock.take());
        let error = (reason == Some("ERROR")).then_some(UNBLOCKED);
        Ok(unblock.is_some_and(|it| it.send(error).is_ok()).into())
    }
}

impl Client {
    /// Clears what `RESET` clears.
    pub(super) fn reset(&mut self) {
        (self.credentials, self.name, self.database, self.is_subscribed) = Default::default();
    }

    fn is_of(&self, only: Option<&Identity>) -> bool {
        only.is_none() || only == self.credentials.as_ref().map(Credentials::identity)
    }

    fn line(&self, id: u64) -> String {
        let Self { address, credentials, name, library, version, database, unblock, is_subscribed } =
            self;
        let user = credentials.as_ref().and_then(Credentials::user).unwrap_or(DEFAULT_USER);
        let flags = if unblock.is_some() {
            'b'
        } else if *is_subscribed {
            'P'
        } else {
            'N'
        };
        format!(
            "id={id} addr={address} name={name} flags={flags} db={database} user={user} lib-name={library} lib-ver={version}\n"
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
