//! Maps the channel and subject names of other protocols to subjects, the same way for every port.
//!
//! Bytes that are invalid in a subject are percent-encoded, as is a leading `_`, which is reserved
//! for the system. An empty word becomes `%`.
//!
//! Pure.

use std::borrow::Cow;

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use zmesh_protocol::subject::Subject;

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'*').add(b'>');

/// Returns the subject of a name. It may be too long to be valid.
pub(crate) fn escape(name: &[u8]) -> Cow<'_, str> {
    let is_plain = Subject::check(name).is_ok() && !name.starts_with(b"_") && !name.contains(&b'%');
    match str::from_utf8(name) {
        Ok(subject) if is_plain => subject.into(),
        Ok(_) | Err(_) => escape_words(name, |_| false).into(),
    }
}

/// Like [`escape`], but the words `*` and `>` remain wildcards.
pub(crate) fn escape_pattern(pattern: &[u8]) -> String {
    escape_words(pattern, |word| matches!(word, b"*" | b">"))
}

/// Returns the name of a subject.
pub(crate) fn unescape(subject: &str) -> Bytes {
    let words: Vec<&str> =
        subject.split('.').map(|word| if word == "%" { "" } else { word }).collect();
    percent_decode_str(&words.join(".")).collect()
}

fn escape_words(name: &[u8], is_kept: fn(&[u8]) -> bool) -> String {
    let word = |word: &[u8]| match word {
        [] => "%".to_owned(),
        _ if is_kept(word) => String::from_utf8_lossy(word).into_owned(),
        _ => percent_encode(word, ESCAPED).to_string(),
    };
    let subject = name.split(|byte| *byte == b'.').map(word).collect::<Vec<_>>().join(".");
    subject.strip_prefix('_').map(|rest| format!("%5F{rest}")).unwrap_or(subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn every_name_has_a_subject(name in "[a_.%*> é\n25]{0,8}") {
            let subject = escape(name.as_bytes());
            assert!(Subject::new(&subject).is_ok() && !subject.starts_with('_'));
            assert_eq!(unescape(&subject), name);
        }
    }
}
