//! Reads `cases.txt`, which describes its own notation.

use std::collections::BTreeMap;

use bytes::Bytes;

pub(super) enum Line {
    /// A batch that runs on a copy of the store.
    Case(String),
    /// Changes the clock, the feature level or a setting of the store.
    Directive(&'static str),
    /// Starts an empty store.
    Section(&'static str),
    /// A batch whose changes stay until the end of its section.
    Setup(&'static str),
}

/// All lines, with one case for each combination of alternatives.
pub(super) fn all() -> Vec<Line> {
    let mut lines = Vec::new();
    let mut variables = BTreeMap::new();
    for line in include_str!("cases.txt").lines() {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("" | "#", _) => {}
            ("!", directive) => lines.push(Line::Directive(directive)),
            ("==", title) => lines.push(Line::Section(title)),
            (">", batch) => lines.push(Line::Setup(batch)),
            ("let", definition) => variables.extend(definition.split_once(" = ")),
            _ => {
                let words = line.split(' ').map(|it| variables.get(it).copied().unwrap_or(it));
                lines.extend(combinations(words).map(Line::Case));
            }
        }
    }
    lines
}

/// The commands of a batch. `dump` returns the payload of a key.
pub(super) fn commands(batch: &str, dump: impl Fn(&str) -> Bytes) -> Vec<Vec<Bytes>> {
    let word = |text: String| match (text.strip_prefix('@'), text.split_once('^')) {
        (Some(key), _) => dump(key),
        (None, Some((unit, count))) => unit.repeat(count.parse().unwrap()).into(),
        (None, None) => text.into(),
    };
    let command = |text: String| {
        let mut words = Vec::new();
        for (part, is_quoted) in text.split('"').zip([false, true].into_iter().cycle()) {
            if is_quoted {
                words.push(Bytes::from(part.to_owned()));
                continue;
            }
            for group in part.split_whitespace().flat_map(repeated) {
                words.extend(group.split(',').map(str::to_owned).map(word));
            }
        }
        words
    };
    batch.split(" ; ").flat_map(repeated).map(command).collect()
}

fn combinations<'a>(words: impl Iterator<Item = &'a str>) -> impl Iterator<Item = String> {
    let mut all = vec![String::new()];
    for word in words {
        let longer =
            all.iter().flat_map(|it| word.split('|').map(move |next| format!("{it} {next}")));
        all = longer.collect();
    }
    all.into_iter().map(|text| Vec::from_iter(text.split_whitespace()).join(" "))
}

/// Turns `3*k#` into `k0`, `k1` and `k2`.
fn repeated(text: &str) -> Vec<String> {
    match text.split_once('*').and_then(|(count, it)| Some((count.parse::<u32>().ok()?, it))) {
        Some((count, unit)) => (0..count).map(|at| unit.replace('#', &at.to_string())).collect(),
        None => vec![text.to_owned()],
    }
}
