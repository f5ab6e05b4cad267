//! Shell: Who a connection acts for: `AUTH`, `HELLO` and `ACL`.
//!
//! A user is an identity of the store, and its password is one of its tokens. The user `default`
//! accepts the tokens of all identities, and those of the password file.

use bytes::Bytes;
use zmesh_mesh::internals::*;

use super::super::clients::{self, DEFAULT_USER};
use super::super::introspection;
use super::{NO_AUTH, NO_SLOT, Session};
use crate::access::Verb;
use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, Error, require};
use crate::port::caller::Rejection;
use crate::port::credentials::{Credential, Credentials};
use crate::port::subject::escape;

const WRONG_PASSWORD: Error =
    Error::new("WRONGPASS invalid username-password pair or user is disabled.");
const NO_PASSWORD: Error =
    Error::new("ERR AUTH <password> called without any password configured for the default user.");

impl Session<'_> {
    /// Admits the client of a port without passwords, once it has sent a command or needs memory
    /// for one.
    pub(super) fn enter(&mut self, is_active: bool) -> Answer<()> {
        if is_active && self.state.credentials.is_none() && !self.caller.needs_token() {
            self.sign_in(self.caller.identify(Credential::Nothing).map_err(error)?)?;
        }
        Ok(())
    }

    /// Returns whether the client's password is still valid, or none is required.
    pub(super) fn is_authenticated(&self) -> bool {
        let credentials = self.state.credentials.as_ref();
        credentials.map_or_else(|| !self.caller.needs_token(), Credentials::is_valid)
    }

    /// Returns whether the connection outlives its password, so that the client can send `AUTH`
    /// again after the password file is rotated.
    pub(super) fn outlives_its_password(&self) -> bool {
        let is_of_file = |credentials: &Credentials| credentials.user().is_none();
        self.state.channels.len() == 0 && self.state.credentials.as_ref().is_some_and(is_of_file)
    }

    /// Fails if the client has lost its credentials, or the right to one of its subscriptions.
    pub(super) fn check_rights(&mut self) -> Answer<()> {
        let Some(credentials) = &self.state.credentials else { return Ok(()) };
        require(credentials.is_valid(), NO_AUTH)?;
        self.state.channels.check(credentials)
    }

    /// Checks the right to a command that `EXEC` would run only after its writes have committed.
    pub(super) fn check_queued(&self, name: &str, words: &[Bytes]) -> Answer<()> {
        if let ("publish" | "spublish", [_, channel, ..]) = (name, words) {
            self.caller.credentials().require(Verb::Publish, escape(channel).as_bytes())?;
        }
        Ok(())
    }

    pub(super) fn authenticate(&mut self, words: &[Bytes]) -> Answer<()> {
        let (user, password) = match words {
            [_] if !self.caller.accepts_tokens() => return Err(NO_PASSWORD),
            [password] => (DEFAULT_USER.as_bytes(), password),
            [user, password] => (&user[..], password),
            _ => return Err(Error::SYNTAX),
        };
        let credentials = self.caller.identify(Credential::Token(password)).map_err(error)?;
        let is_named = credentials.user().is_some_and(|name| name.as_bytes() == user);
        require(is_named || user == DEFAULT_USER.as_bytes(), WRONG_PASSWORD)?;
        let is_same = self.port.node.behalf() == Some(credentials.identity());
        let subscribed = "ERR a client with subscriptions cannot change its user";
        require(is_same || self.state.channels.len() == 0, subscribed)?;
        self.sign_in(credentials)
    }

    pub(super) fn hello(&mut self, args: &mut Args<'_>) -> Answer {
        let version = args.optional(Args::integer)?;
        let mut name = None;
        require(matches!(version, None | Some(2 | 3)), "NOPROTO unsupported protocol version")?;
        while let Some(option) = args.option(&["AUTH", "SETNAME"]) {
            match option {
                "AUTH" => self.authenticate(args.words(2)?)?,
                _ => name = Some(clients::name(args.word()?)?),
            }
        }
        args.end()?;
        require(self.is_authenticated(), NO_AUTH)?;
        if let Some(name) = name {
            self.port.clients.lock().get(self.id).name = name;
        }
        self.state.is_resp3 = version.map_or(self.state.is_resp3, |version| version == 3);
        Ok(introspection::hello(self.id, self.state.is_resp3))
    }

    pub(super) fn acl(&self, args: &mut Args<'_>) -> Answer {
        let other = "ERR ACL has only WHOAMI here: `zmesh access` manages users and their rights";
        require(args.flag("WHOAMI"), other)?;
        args.end()?;
        Ok(self.caller.credentials().user().unwrap_or(DEFAULT_USER).into())
    }

    fn sign_in(&mut self, credentials: Credentials) -> Answer<()> {
        let credentials = self.caller.admit(credentials).map_err(error)?;
        self.port = self.handles.of(credentials.identity());
        self.port.clients.lock().get(self.id).credentials = Some(credentials.clone());
        self.state.credentials = Some(credentials);
        Ok(())
    }
}

fn error(rejection: Rejection) -> Error {
    match rejection {
        Rejection::Full(_) => NO_SLOT,
        Rejection::Invalid => WRONG_PASSWORD,
        Rejection::Pending(problem) => problem.into(),
    }
}
