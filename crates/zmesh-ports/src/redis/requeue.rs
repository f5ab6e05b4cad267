//! The command that puts back what a blocking pop has taken for a client that has gone.
//!
//! Pure.

use bytes::Bytes;

use crate::kv::redis::args::parsed;

/// Whether a blocking command removes elements without recording them elsewhere.
pub(super) fn is_pop(name: &str) -> bool {
    matches!(name, "blmpop" | "blpop" | "brpop" | "bzmpop" | "bzpopmax" | "bzpopmin")
}

/// The command that undoes the pop `name`, or `None` if its reply has no element.
pub(super) fn command(name: &str, words: &[Bytes], reply: Bytes) -> Option<Vec<Bytes>> {
    let scalars = scalars(reply);
    let (key, elements) = scalars.split_first().filter(|(_, elements)| !elements.is_empty())?;
    if name.starts_with("bz") {
        let pairs = elements.as_chunks().0.iter().flat_map(|[member, score]| [score, member]);
        // A member that was added again keeps its new score.
        let start = ["zadd".into(), key.clone(), "NX".into()];
        return Some(start.into_iter().chain(pairs.cloned()).collect());
    }
    let is_left = match name {
        "blmpop" => words.get(3 + parsed::<usize>(words.get(2)?)?)?.eq_ignore_ascii_case(b"LEFT"),
        _ => name == "blpop",
    };
    let start = [if is_left { "lpush" } else { "rpush" }.into(), key.clone()];
    Some(start.into_iter().chain(elements.iter().rev().cloned()).collect())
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
        let undo = command(line.split(' ').next()?, &words, reply.replace(' ', "\r\n").into())?;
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
        assert_eq!(undo("blpop k 0", "-WRONGTYPE "), None);
    }
}
