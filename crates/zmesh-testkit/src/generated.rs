//! Checks that the generated pages of the manual match the code.

use std::fs;
use std::path::Path;

const NOTICE: &str =
    "<!-- Generated. To update: ZMESH_GENERATE=1 cargo test reference_is_current -->";

/// Asserts that the page at `path`, relative to the repository, has this content. With
/// `ZMESH_GENERATE` set, writes the page instead.
pub fn assert_current(path: &str, content: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    let expected = format!("{NOTICE}\n{content}");
    if std::env::var_os("ZMESH_GENERATE").is_some() {
        fs::write(&file, &expected).unwrap();
    }
    let found = fs::read_to_string(&file).unwrap_or_default();
    assert!(found.lines().eq(expected.lines()), "{path} is out of date. {NOTICE}");
}
