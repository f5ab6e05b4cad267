//! Shell: The files with which a node gets into its cluster.

use std::path::Path;

use zmesh_transport::keys::write_key_pair;

use crate::keys::{KeyFileError, KeyPair, read_key_pair};

/// The data directory of a node that founds or joins a cluster without naming one.
pub const DEFAULT_DATA_DIR: &str = "zmesh-data";
/// The file in a data directory with the administrator's token.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";
/// The file in a data directory in which a node records its cluster.
pub const RECORD_FILE: &str = "node.cluster";

/// Reads a key pair, or generates one in a file that is missing.
///
/// # Errors
///
/// The file cannot be read or written.
pub fn read_or_generate_keys(file: &Path) -> Result<KeyPair, KeyFileError> {
    match read_key_pair(file) {
        Err(error) if error.is_missing() => {
            let pair = KeyPair::generate().map_err(KeyFileError::New)?;
            write_key_pair(file, &pair)?;
            tracing::info!(file = %file.display(), public = %pair.public(), "generated a key");
            Ok(pair)
        }
        read => read,
    }
}
