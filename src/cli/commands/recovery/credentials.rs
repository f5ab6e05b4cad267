//! Verifies a node's credentials, and keeps them when its data directory is replaced.

use std::fs;
use std::path::Path;

use zmesh::__private::{ADMIN_TOKEN_FILE, RECORD_FILE};
use zmesh::ErrorCode;
use zmesh::keys::{KeyFileError, read_key_pair};

use crate::cli::output::failure::{Exit, Failure};

/// Fails if a data directory has a key file without a key, with which its node cannot start.
pub(super) fn verify(dir: &Path) -> Result<(), Failure> {
    let [key_file, _] = zmesh::config::KEY_FILES;
    let Err(error @ (KeyFileError::Key { .. } | KeyFileError::TooLarge { .. })) =
        read_key_pair(&dir.join(key_file))
    else {
        return Ok(());
    };
    Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, error.to_string()).next(
        "restore that file from a copy; without one, start a new node with a join token and use \
         `zmesh member replace`",
    ))
}

/// Durably copies the files with which a node gets into its cluster, if a data directory has them,
/// to the directory that replaces it. With a new key, the other members would reject the node.
pub(super) fn carry_over(from: &Path, to: &Path) -> std::io::Result<()> {
    let others = [zmesh_node::access::POLICY_FILE, RECORD_FILE, ADMIN_TOKEN_FILE];
    for name in zmesh::config::KEY_FILES.into_iter().chain(others) {
        let original = from.join(name);
        let copy = to.join(name);
        if original.exists() && !copy.exists() {
            let copied = fs::copy(&original, &copy).and_then(|_| {
                [&copy, to].into_iter().try_for_each(|path| fs::File::open(path)?.sync_all())
            });
            copied.map_err(|error| {
                std::io::Error::new(error.kind(), format!("{}: {error}", original.display()))
            })?;
        }
    }
    Ok(())
}
