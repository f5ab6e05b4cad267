//! Decodes text files: UTF-8 or UTF-16, with or without a byte order mark, and with Unix, Windows
//! or classic Mac line endings.
//!
//! All hand-written input to zmesh is read through this module, so that no file is rejected or
//! misread because of how an editor saved it. Pure.

use zeroize::Zeroizing;

/// A text encoding.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Encoding {
    /// UTF-16, big endian.
    Utf16Be,
    /// UTF-16, little endian.
    Utf16Le,
    /// UTF-8.
    Utf8,
}

/// The bytes are not valid in any supported encoding.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("not text in UTF-8 or UTF-16 (byte {offset})")]
pub struct NotText {
    /// The zero-based offset of the first invalid byte.
    pub offset: usize,
}

impl Encoding {
    /// The encoding indicated by a byte order mark, and the length of the mark.
    pub const fn by_mark(bytes: &[u8]) -> Option<(Self, usize)> {
        match bytes {
            [0xEF, 0xBB, 0xBF, ..] => Some((Self::Utf8, 3)),
            [0xFF, 0xFE, ..] => Some((Self::Utf16Le, 2)),
            [0xFE, 0xFF, ..] => Some((Self::Utf16Be, 2)),
            _ => None,
        }
    }

    /// Infers the encoding of text that has no byte order mark and starts with an ASCII character.
    const fn by_first_character(bytes: &[u8]) -> Self {
        match bytes {
            [first, 0, ..] if *first != 0 => Self::Utf16Le,
            [0, second, ..] if *second != 0 => Self::Utf16Be,
            _ => Self::Utf8,
        }
    }

    /// Decodes `bytes` without normalizing line endings.
    ///
    /// # Errors
    ///
    /// [`NotText`].
    pub fn decode(self, bytes: &[u8]) -> Result<String, NotText> {
        let unit = match self {
            Self::Utf16Be => u16::from_be_bytes,
            Self::Utf16Le => u16::from_le_bytes,
            Self::Utf8 => {
                let text = std::str::from_utf8(bytes).map(str::to_owned);
                return text.map_err(|error| NotText { offset: error.valid_up_to() });
            }
        };
        let (units, rest) = bytes.as_chunks::<2>();
        // Preallocate, so that no reallocation leaves a copy of a secret behind.
        let mut text = String::with_capacity(units.len() * 3);
        for character in char::decode_utf16(units.iter().map(|bytes| unit(*bytes))) {
            let wrong = |_| NotText { offset: text.encode_utf16().count() * 2 };
            let character = character.map_err(wrong)?;
            text.push(character);
        }
        if rest.is_empty() { Ok(text) } else { Err(NotText { offset: bytes.len() - 1 }) }
    }
}

/// Prepares the contents of a PEM file for a parser, which would not skip a byte order mark.
pub fn pem(contents: Vec<u8>) -> Zeroizing<Vec<u8>> {
    let mut pem = Zeroizing::new(contents);
    pem.retain(|byte| matches!(byte, 1..=0x7F));
    pem
}

/// Decodes a file that starts with an ASCII character, as all files that zmesh reads do. The result
/// has `\n` line endings and no byte order mark.
///
/// # Errors
///
/// [`NotText`].
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let by_first = || (Encoding::by_first_character(bytes), 0);
    let (encoding, mark) = Encoding::by_mark(bytes).unwrap_or_else(by_first);
    let wrong = |NotText { offset }| NotText { offset: offset + mark };
    let text = encoding.decode(&bytes[mark..]).map_err(wrong)?;
    Ok(if text.contains('\r') { with_unix_ends(&Zeroizing::new(text)) } else { text })
}

/// Like [`decode`], but falls back to Latin-1, the usual encoding before UTF-8. For files in which
/// only comments may contain non-ASCII characters.
pub fn decode_any(bytes: &[u8]) -> String {
    decode(bytes).unwrap_or_else(|_| {
        let mut text = Zeroizing::new(String::with_capacity(bytes.len() * 2));
        text.extend(bytes.iter().map(|byte| char::from(*byte)));
        with_unix_ends(&text)
    })
}

fn with_unix_ends(text: &str) -> String {
    let mut unix = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((line, behind)) = rest.split_once('\r') {
        unix.push_str(line);
        unix.push('\n');
        rest = behind.strip_prefix('\n').unwrap_or(behind);
    }
    unix.push_str(rest);
    unix
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    /// The same text as saved by Notepad, PowerShell, a spreadsheet and a classic Mac.
    #[test]
    fn text_is_the_same_however_it_was_saved() {
        let clean = "a = \"é 🦀\"\n\nb\n";
        let windows = clean.replace('\n', "\r\n");
        let marked = |text: &str| format!("\u{feff}{text}");
        for bytes in [
            clean.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            clean.replace('\n', "\r").into_bytes(),
            marked(clean).into_bytes(),
            marked(&windows).into_bytes(),
            utf16(&marked(&windows), u16::to_le_bytes),
            utf16(&marked(clean), u16::to_be_bytes),
            utf16(clean, u16::to_le_bytes),
            utf16(clean, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(clean), "{bytes:?}");
            assert_eq!(decode_any(&bytes), clean);
        }
        for empty in [&b""[..], b"\xef\xbb\xbf", b"\xff\xfe"] {
            assert_eq!(decode(empty).as_deref(), Ok(""));
        }
    }

    /// Rejecting a file is better than silently corrupting a name. In a comment, wrong characters
    /// are harmless.
    #[test]
    fn invalid_bytes_are_rejected_with_their_offset() {
        for (bytes, offset) in [
            (&b"caf\xe9\n"[..], 3),
            (b"\xef\xbb\xbfa\xff", 4),
            (b"\xff\xfea\0\0\xd8b\0", 4),
            (b"\xff\xfea\0b", 4),
        ] {
            assert_eq!(decode(bytes), Err(NotText { offset }), "{bytes:?}");
        }
        assert_eq!(decode_any(b"# caf\xe9\r\n"), "# caf\u{e9}\n");
    }
}
