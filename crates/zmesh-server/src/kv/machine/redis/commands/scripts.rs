//! `EVAL` and `SCRIPT`.
//!
//! Pure, unless the batch is being recorded.

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, OK, Reply, require};
use super::super::scripts::{self, NO_SCRIPT, RECORD, cache};
use super::command::{Command, scripted};

pub(super) const COMMANDS: &[Command] = &[
    scripted("eval", -3, scripts::evaluate),
    scripted("eval_ro", -3, scripts::evaluate),
    scripted("evalsha", -3, scripts::evaluate),
    scripted("evalsha_ro", -3, scripts::evaluate),
    scripted("script", -2, script),
    scripted(RECORD, 2, scripts::replay),
];

fn script(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    if scripts::needs_lua(args.all) {
        return scripts::evaluate(db, args);
    }
    match (args.option(&["EXISTS", "FLUSH", "KILL", "LOAD", "SHOW"]), args.len()) {
        (Some("EXISTS"), 1..) => Ok(Reply::array(args.rest().iter().map(|it| cache::has(db, it)))),
        (Some("FLUSH"), _) => {
            args.option(&["SYNC", "ASYNC"]);
            require(args.is_empty(), "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
            cache::flush(db);
            Ok(OK)
        }
        (Some("SHOW"), 1) => Ok(cache::source(db, args.word()?).ok_or(NO_SCRIPT)?.into()),
        (Some(_), _) => Err(args.wrong_number()),
        (None, _) => Err(args.unknown_subcommand()),
    }
}
