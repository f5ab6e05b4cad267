//! `EVAL` and `SCRIPT`, as far as they need no Lua. A batch that has scripts runs the rest itself.
//!
//! Pure.

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK, Reply, require};
use super::super::script_cache::{self as cache, NO_SCRIPT};
use super::command::{Command, read, scripted};
use super::needs::{ADMINISTRATOR, Custom, NOTHING, Need, SecondCounted, Uses};

pub(super) const COMMANDS: &[Command] = &[
    scripted("eval", -3, EVAL, |_, _| Err(NO_LUA)).quick(),
    scripted("eval_ro", -3, EVAL, |_, _| Err(NO_LUA)),
    scripted("evalsha", -3, EVAL, |_, _| Err(NO_LUA)).quick(),
    scripted("evalsha_ro", -3, EVAL, |_, _| Err(NO_LUA)),
    scripted("script", -2, Custom(&[], needs_of_script), script),
    scripted(RECORD, 2, ADMINISTRATOR, |_, _| Err(NO_LUA)).quick(),
    read("_scripts", 1, NOTHING, describe).extended(),
];

/// A script whose keys cannot be parsed declares none.
const EVAL: Uses = Custom(&[SecondCounted], |args| {
    Ok(vec![Need::Script(SecondCounted.words(args).unwrap_or_default())])
});

/// The command that replaces a script in a prepared batch.
pub(in super::super) const RECORD: &str = "_record";

pub const NO_LUA: Error = Error::new(
    "ERR the store's leader was built without the feature `lua`, and cannot run scripts (nothing was done)",
);

fn script(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    match (args.option(&["EXISTS", "FLUSH", "KILL", "LOAD", "SHOW"]), args.len()) {
        (Some("EXISTS"), 1..) => Ok(Reply::array(args.rest().iter().map(|it| cache::has(db, it)))),
        (Some("FLUSH"), _) => {
            args.option(&["SYNC", "ASYNC"]);
            require(args.is_empty(), "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
            cache::flush(db);
            Ok(OK)
        }
        (Some("LOAD"), 1) => Err(NO_LUA),
        (Some("SHOW"), 1) => Ok(cache::source(db, args.word()?).ok_or(NO_SCRIPT)?.into()),
        (Some(_), _) => Err(args.wrong_number()),
        (None, _) => Err(args.unknown_subcommand()),
    }
}

fn needs_of_script<'a>(args: &mut Args<'a>) -> Answer<Vec<Need<'a>>> {
    let is_for_users = args.option(&["EXISTS", "LOAD"]).is_some();
    Ok(vec![if is_for_users { Need::Script(&[]) } else { Need::Administrator }])
}

/// The number of cached scripts and their size, for `INFO memory`.
fn describe(db: &mut Db<'_>, _: &mut Args<'_>) -> Answer {
    let (count, bytes) = cache::usage(db);
    Ok(format!("{count} {bytes}").into())
}
