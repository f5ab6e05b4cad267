//! The command that puts back what a pop has taken for a client that has gone.
//!
//! Pure.

use bytes::Bytes;

use crate::kv::redis::args::parsed;
use crate::kv::redis::commands;

/// Whether a command removes elements without recording them elsewhere.
pub(super) fn is_pop(words: &[Bytes]) -> bool {
    let ends_with = |name: &Bytes, end: &str| {
        name[name.len().saturating_sub(end.len())..].eq_ignore_ascii_case(end.as_bytes())
    };
    words
        .first()
        .is_some_and(|name| ["pop", "popmax", "popmin"].iter().any(|it| ends_with(name, it)))
}

/// The command that undoes a pop, or `None` if its reply has no element.
pub(super) fn command(words: &[Bytes], reply: Bytes) -> Option<Vec<Bytes>> {
    let (name, scalars) = (commands::named(words.first()?)?.name, scalars(reply));
    let (is_blocking, name) = (name.starts_with('b'), name.trim_start_matches('b'));
    // A pop of several keys replies with the one that it has chosen.
    let (key, elements) = if is_blocking || name.ends_with("mpop") {
        scalars.split_first()?
    } else {
        (words.get(1)?, &scalars[..])
    };
    if elements.is_empty() {
        return None;
    }
    if name.starts_with('z') {
        let pairs = elements.as_chunks().0.iter().flat_map(|[member, score]| [score, member]);
        // A member that was added again keeps its new score.
        let start = ["zadd".into(), key.clone(), "NX".into()];
        return Some(start.into_iter().chain(pairs.cloned()).collect());
    }
    let push = match name {
        "lmpop" => {
            let (count, rest) = words.get(1 + usize::from(is_blocking)..)?.split_first()?;
            if rest.get(parsed::<usize>(count)?)?.eq_ignore_ascii_case(b"LEFT") {
                "lpush"
            } else {
                "rpush"
            }
        }
        "lpop" => "lpush",
        "rpop" => "rpush",
        _ => "sadd",
    };
    Some([push.into(), key.clone()].into_iter().chain(elements.iter().rev().cloned()).collect())
}

/// The strings and numbers in an encoded reply, in order.
pub(super) fn scalars(mut reply: Bytes) -> Vec<Bytes> {
    let mut scalars = Vec::new();
    while let Some(end) = reply.windows(2).position(|pair| pair == b"\r\n") {
        let line = reply.split_to(end + 2).slice(..end);
        match line.split_first() {
            Some((b'$', length)) => {
                if let Some(length) = parsed::<usize>(length).filter(|it| it + 2 <= reply.len()) {
                    scalars.push(reply.split_to(length + 2).slice(..length));
                }
            }
            Some((b',' | b':', _)) => scalars.push(line.slice(1..)),
            _ => {}
        }
    }
    scalars
}

#[cfg(test)]
mod tests {
    use super::*;

    fn undo(line: &'static str, reply: &str) -> Option<String> {
        let words: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
        assert!(is_pop(&words));
        let undo = command(&words, reply.replace(' ', "\r\n").into())?;
        String::from_utf8(undo.join(&b' ')).ok()
    }

    #[test]
    fn elements_return_to_where_they_were() {
        assert_eq!(undo("brpop a k 0", "*2 $1 k $1 x ").unwrap(), "rpush k x");
        assert_eq!(
            undo("blmpop 0 1 k left count 2", "*2 $1 k *2 $1 x $1 y ").unwrap(),
            "lpush k y x"
        );
        assert_eq!(undo("bzpopmin k 0", "*3 $1 k $1 x ,1.5 ").unwrap(), "zadd k NX 1.5 x");
        assert_eq!(undo("LPOP k 2", "*2 $1 x $1 y ").unwrap(), "lpush k y x");
        assert_eq!(undo("lmpop 2 a k right", "*2 $1 k *1 $1 x ").unwrap(), "rpush k x");
        assert_eq!(undo("zpopmax k", "*2 $1 x $1 2 ").unwrap(), "zadd k NX 2 x");
        assert_eq!(undo("spop k", "$1 x ").unwrap(), "sadd k x");
        assert_eq!(undo("rpop k", "$-1 "), None);
        assert_eq!(undo("blpop k 0", "-WRONGTYPE "), None);
    }
}
