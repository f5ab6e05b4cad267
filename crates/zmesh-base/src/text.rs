//! Decodes the text that people write: files, and standard input.
//!
//! Text is UTF-8, unless a byte order mark says that it is UTF-16, as in the files that PowerShell
//! writes. Nothing is guessed. The standard library decodes both, where `encoding_rs` would add five
//! crates to the light library.
//!
//! Pure. Intermediate copies are wiped, because a file may hold a secret.

use zeroize::Zeroizing;

/// The character with which some editors begin a file.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Why bytes are not text.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum NotText {
    /// They begin with a byte order mark of UTF-16, and the rest is something else.
    #[error("not UTF-16 text, despite its byte order mark")]
    Utf16,
    /// They have no such mark, and are not UTF-8.
    #[error("not UTF-8 text (byte {offset})")]
    Utf8 {
        /// The zero-based offset of the first invalid byte.
        offset: usize,
    },
    /// They have no such mark, but a zero byte, as most UTF-16 has. Read as UTF-8, a secret would
    /// silently be another one.
    #[error("not UTF-8 text: it has a zero byte, so it may be UTF-16 without a byte order mark")]
    Zero,
}

/// Decodes text. The result has no byte order mark, and `\n` in place of `\r\n`.
///
/// # Errors
///
/// [`NotText`].
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    if let Some(units) = utf16_units(bytes) {
        let text = String::from_utf16(&units).map_err(|_| NotText::Utf16)?;
        return Ok(plain(&Zeroizing::new(text)));
    }
    match str::from_utf8(bytes) {
        Ok(text) if text.contains('\0') => Err(NotText::Zero),
        Ok(text) => Ok(plain(text)),
        Err(error) => Err(NotText::Utf8 { offset: error.valid_up_to() }),
    }
}

/// Like [`decode`], but invalid bytes become U+FFFD. Only for formats whose parser refuses that
/// character outside comments, and so reports the error itself.
pub fn decode_lossy(bytes: &[u8]) -> String {
    let text = match utf16_units(bytes) {
        Some(units) => String::from_utf16_lossy(&units),
        None => String::from_utf8_lossy(bytes).into_owned(),
    };
    plain(&Zeroizing::new(text))
}

/// Returns the ASCII characters of a PEM file, which are all that its parser reads.
pub fn pem(contents: Vec<u8>) -> Zeroizing<Vec<u8>> {
    // A chain is concatenated from files, which may each have their own mark and encoding.
    let mut pem = Zeroizing::new(contents);
    pem.retain(|byte| matches!(byte, 1..=0x7F));
    pem
}

/// Whether `bytes` begin with a byte order mark of UTF-16.
pub const fn is_utf16(bytes: &[u8]) -> bool {
    matches!(bytes, [0xFE, 0xFF, ..] | [0xFF, 0xFE, ..])
}

fn utf16_units(bytes: &[u8]) -> Option<Zeroizing<Vec<u16>>> {
    /// Stands for an odd last byte, which is as invalid.
    const LONE_SURROGATE: u16 = 0xD800;
    if !is_utf16(bytes) {
        return None;
    }
    let unit = if bytes[0] == 0xFE { u16::from_be_bytes } else { u16::from_le_bytes };
    let units = bytes.chunks(2).map(|pair| <[u8; 2]>::try_from(pair).map_or(LONE_SURROGATE, unit));
    Some(Zeroizing::new(units.collect()))
}

fn plain(text: &str) -> String {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    // Unlike `replace`, `join` allocates once, and so leaves no copy behind.
    Vec::from_iter(text.split("\r\n")).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    /// The same text as saved by Notepad, PowerShell and a spreadsheet.
    #[test]
    fn text_is_the_same_however_windows_saved_it() {
        let clean = "a = \"é 🦀\"\n\nb\n";
        let windows = clean.replace('\n', "\r\n");
        let marked = |text: &str| format!("\u{feff}{text}");
        for bytes in [
            clean.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            marked(clean).into_bytes(),
            marked(&windows).into_bytes(),
            utf16(&marked(&windows), u16::to_le_bytes),
            utf16(&marked(clean), u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(clean), "{bytes:?}");
            assert_eq!(decode_lossy(&bytes), clean);
        }
        for empty in [&b""[..], b"\xef\xbb\xbf", b"\xff\xfe"] {
            assert_eq!(decode(empty).as_deref(), Ok(""));
        }
    }

    /// Refusing a file is better than silently corrupting a name.
    #[test]
    fn other_bytes_are_refused_with_the_cause() {
        for (bytes, cause) in [
            (&b"caf\xe9\n"[..], NotText::Utf8 { offset: 3 }),
            (b"\xef\xbb\xbfa\xff", NotText::Utf8 { offset: 4 }),
            (b"\xff\xfea\0\0\xd8b\0", NotText::Utf16),
            (b"\xff\xfea\0b", NotText::Utf16),
            (b"a\0b\0", NotText::Zero),
        ] {
            assert_eq!(decode(bytes), Err(cause), "{bytes:?}");
        }
        assert_eq!(decode_lossy(b"# caf\xe9\r\n"), "# caf\u{fffd}\n");
    }
}
