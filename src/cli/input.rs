//! Reads standard input whole, for an argument that is `-`.

use std::io::{self, Read};

use zmesh_base::text;

use crate::cli::output::failure::{Exit, Failure};

/// Maximum bytes read from standard input; JSON can be longer than the encoded payload.
const INPUT_BYTES_MAX: u64 = 64 * 1024 * 1024;

pub(crate) fn standard_input() -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    // Read one byte past the limit to detect oversized input.
    let read = io::stdin().lock().take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| {
        Failure::new(Exit::Usage, format!("cannot read standard input: {error}"))
    })?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(Failure::new(Exit::Usage, "standard input exceeds 64 MiB"));
    }
    Ok(bytes)
}

/// Like [`standard_input`], for text. A byte order mark selects its encoding.
pub(crate) fn standard_text() -> Result<String, Failure> {
    text::decode(&standard_input()?)
        .map_err(|error| Failure::new(Exit::Usage, format!("standard input is {error}")))
}
