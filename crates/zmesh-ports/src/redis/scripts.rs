//! The Lua scripts of lock libraries, recognized by SHA-1. No Lua runs: each maps to an equivalent
//! store command.
//!
//! Pure.

use bytes::Bytes;

use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, OK, Reply};

const KNOWN: &[(&str, &str)] = &[
    // redis-py 5 and 8
    ("c3f8721cbb97f72bc19e972846bd7aaf91901658", "_lock.release"),
    ("a4e8783852e6b949f9ef3a97212805108459a890", "_lock.extend"),
    ("1cac51482acf5858da00f6d685d68f886cd6b6b2", "_lock.renew"),
    ("f335028e570b0f7f958d558097d9857b8dd9b09b", "_lock.extend"),
    ("86adac77e1e4eac7090cbbe12386ad98a2b4124c", "_lock.extend"),
    // redlock-py
    ("4e92fdc63815b3a0a2dd1c1df3694de73607c88d", "_lock.release"),
    // redlock 4 and 5, for Node.js
    ("e5a322e2634ef59a516e8ea150cb085afafee684", "_lock.acquire"),
    ("0f0f23b9048b36752b5be114f357ba083449f908", "_lock.release"),
    ("ce46f80993d5dac20dd066eb301a4e37994bdbed", "_lock.renew"),
    ("96da70f7716f27d278a5218544df37fd8b0a5e4c", "_lock.acquire"),
    ("e4612211c9f8f51c257e26e056b0a654b3187242", "_lock.release"),
    ("aed6f382e410db8ba7926d4e5e9aab410bf2a78a", "_lock.renew"),
    // redsync 4, for Go
    ("00583931c4e4d483f6233879c133c71ed5393f9d", "_lock.release"),
    ("e950836ed1e694540c503ef9972b8de518044d3b", "_lock.release-or-gone"),
    ("d75bb8b5bd13532ddedd17762e772346e39b321e", "_lock.renew"),
    // rslock 0.10, for Rust
    ("daf86bbf8740dd3ca86733367a016364b2110627", "_lock.release"),
    ("17a49af0c4b1a9034503fa84f3570f5ca76c4cbf", "_lock.renew"),
];

/// Returns the command that implements the script with this hash.
pub(super) fn command(hash: &[u8]) -> Answer<&'static str> {
    let known = KNOWN.iter().find(|(known, _)| hash.eq_ignore_ascii_case(known.as_bytes()));
    Ok(known.ok_or("NOSCRIPT No matching script. Please use EVAL.")?.1)
}

/// Returns the hash of a script, if the script is recognized.
pub(super) fn load(script: &[u8]) -> Answer<Bytes> {
    let hash = sha1_smol::Sha1::from(script).digest().to_string();
    match command(hash.as_bytes()) {
        Ok(_) => Ok(hash.into()),
        Err(_) => Err(format!("ERR zmesh runs no Lua, and {hash} is no script of a known lock library: use WATCH and MULTI").into()),
    }
}

/// Runs `SCRIPT`.
pub(super) fn manage(args: &mut Args<'_>) -> Answer {
    match args.option(&["LOAD", "EXISTS", "FLUSH"]).ok_or_else(|| args.unknown_subcommand())? {
        "LOAD" => load(args.word()?).map(Reply::Bulk),
        "EXISTS" => Ok(Reply::array(args.rest().iter().map(|hash| command(hash).is_ok()))),
        _ => Ok(OK),
    }
}
