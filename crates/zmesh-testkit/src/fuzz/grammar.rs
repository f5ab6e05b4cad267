//! Generates commands and queries from the tables of a state machine and the rules in `fuzz/grammar`.
//!
//! A table is a choice among its rows. A row is its opcode, followed by the rule of the same name,
//! so a grammar that lacks a row does not load. With these rules, `StoreCommand` may yield
//! `01 01000000 6b 37`:
//!
//! ```text
//! SetKey = len32(key) (7 | 'text');
//! key other_name = 9* 'k' | #255;       // The first choice is nine times as likely.
//! ```
//!
//! | Term | Yields |
//! |---|---|
//! | `'text'`, `WORD`, `-1.5`; `#7` | That text; that byte. |
//! | `$rule` | The same throughout one message. `$now` is the log time, `$index` the last index. |
//! | `u8(x)` to `u128(x)`, `f64(x)`, `sum(x)` | The sum of the numbers in `x`: encoded, or as text. |
//! | `len8(x)` to `len32(x)` | `x` after its length. |
//! | `value:1(x)` | These bytes of the `len32` with which `x` starts. |
//! | `checksum(x)` | That of the index point with the batches `x`. |
//! | `maybe(x)`, `some(x)`, `times200(x)` | `x` up to once, one to three times, 200 times. |
//! | `list8(x)`, `list32(x)` | A count of up to three, and as many `x`. |
//! | `words(x)`; `join(x)` | The terms of `x` as a list of values; as one term. |
//! | `unseen(x)` | `x`, whose rows do not count as reached. |
//! | `ask:1:9(x)`, `ask:1(x)` | These bytes of the answer to the query `x`. |
//! | `got:1:9('Row')` | These bytes of the latest successful outcome of a row that has them. |

use std::collections::BTreeMap;
use std::iter::Peekable;

use bytes::Bytes;
use zmesh_commands::log::Batch;
use zmesh_protocol::codec::Wire;

/// The name of a rule, a row or a table.
pub(super) type Symbol = &'static str;
/// The name of a table, and the name and opcode of each row.
pub(super) type RowTable = (Symbol, Vec<(Symbol, &'static [u8])>);

/// Rules by name.
pub(super) struct Grammar(BTreeMap<Symbol, Term>);

#[derive(Clone)]
enum Term {
    /// A function, its numbers and its argument.
    Call(Symbol, Vec<usize>, Box<Self>),
    /// Sequences, each with the sum of the weights up to its own.
    Choice(Vec<(usize, Vec<Self>)>),
    Fixed(Symbol),
    Literal(Bytes),
    Row(Symbol, &'static [u8], Box<Self>),
    Rule(Symbol),
}

impl Grammar {
    pub(super) fn load(files: &[&str], tables: &[RowTable]) -> Self {
        let read = |name| {
            let file = format!("{}/../../fuzz/grammar/{name}.txt", env!("CARGO_MANIFEST_DIR"));
            std::fs::read_to_string(file).unwrap()
        };
        let mut tokens = tokens(files.iter().map(read).collect::<String>().leak()).peekable();
        let mut rules = BTreeMap::new();
        while tokens.peek().is_some() {
            let names: Vec<_> = tokens.by_ref().take_while(|token| *token != "=").collect();
            let term = parse(&mut tokens, ";");
            for name in names {
                assert!(rules.insert(name, term.clone()).is_none(), "{name} has two rules");
            }
        }
        for (table, rows) in tables {
            for &(row, opcode) in rows {
                let fields = rules.remove(row);
                let fields = fields.unwrap_or_else(|| panic!("add {row} to fuzz/grammar"));
                rules.insert(row, Term::Row(row, opcode, Box::new(fields)));
            }
            let rows = rows.iter().map(|(row, _)| vec![Term::Rule(row)]);
            rules.insert(*table, Term::Choice((1..).zip(rows).collect()));
        }
        Self(rules)
    }
}

fn tokens(mut text: &'static str) -> impl Iterator<Item = Symbol> {
    let all = std::iter::from_fn(move || {
        text = text.trim_start();
        let length = match text.chars().next()? {
            '/' => text.find('\n')?,
            '\'' => text[1..].find('\'')? + 2,
            ')' | ';' => 1,
            _ => match text.find([' ', '\n', '(', ')', ';']) {
                Some(end) => end + usize::from(text[end..].starts_with('(')),
                None => text.len(),
            },
        };
        let token;
        (token, text) = text.split_at(length);
        Some(token)
    });
    all.filter(|token| !token.starts_with('/'))
}

/// Parses choices up to the token `end`, or to the end of the text.
fn parse(tokens: &mut Peekable<impl Iterator<Item = Symbol>>, end: &str) -> Term {
    let mut choices = vec![(1, Vec::new())];
    while let Some(token) = tokens.next().filter(|token| *token != end) {
        let (weight, terms) = choices.last_mut().unwrap();
        let head = &token[..token.len() - 1];
        let tail = &token[1..];
        match token.as_bytes() {
            b"|" => {
                let next = (*weight + 1, Vec::new());
                choices.push(next);
            }
            b"(" => terms.push(parse(tokens, ")")),
            b")" | b";" | b"=" => panic!("{end} is missing before {:?}", tokens.peek()),
            [b'\'', text @ .., _] => terms.push(Term::Literal(text.into())),
            [b'#', ..] => terms.push(Term::Literal(vec![tail.parse::<u8>().unwrap()].into())),
            [b'$', ..] => terms.push(Term::Fixed(tail)),
            [.., b'*'] => *weight += head.parse::<usize>().unwrap() - 1,
            [.., b'('] => {
                let name = head.trim_end_matches(|it: char| !it.is_alphabetic());
                let numbers = head[name.len()..].split(':').flat_map(str::parse).collect();
                terms.push(Term::Call(name, numbers, Box::new(parse(tokens, ")"))));
            }
            _ if token.contains(char::is_lowercase) => terms.push(Term::Rule(token)),
            text => terms.push(Term::Literal(text.into())),
        }
    }
    Term::Choice(choices)
}

/// The generation of one message.
pub(super) struct Expansion<'a> {
    pub(super) grammar: &'a Grammar,
    pub(super) rng: &'a mut fastrand::Rng,
    pub(super) ask: &'a dyn Fn(&Bytes) -> Bytes,
    /// The successful outcomes so far, each with a row that it answers.
    pub(super) outcomes: &'a [(Symbol, Bytes)],
    /// The values of `$rule`.
    pub(super) fixed: BTreeMap<Symbol, Bytes>,
    /// The rows in the message, in order.
    pub(super) rows: Vec<Symbol>,
}

impl Expansion<'_> {
    /// Expands the right side of a rule.
    pub(super) fn generate(&mut self, text: &'static str) -> Bytes {
        self.repeat(1, &parse(&mut tokens(text).peekable(), ";")).concat().into()
    }

    fn repeat(&mut self, count: usize, term: &Term) -> Vec<Bytes> {
        let mut out = Vec::new();
        (0..count).for_each(|_| self.expand(term, &mut out));
        out
    }

    fn expand(&mut self, term: &Term, out: &mut Vec<Bytes>) {
        match term {
            Term::Call(name, numbers, argument) => out.extend(self.call(name, numbers, argument)),
            Term::Choice(choices) => {
                let drawn = self.rng.usize(..choices[choices.len() - 1].0);
                let (_, terms) = &choices[choices.partition_point(|(sum, _)| *sum <= drawn)];
                terms.iter().for_each(|term| self.expand(term, out));
            }
            Term::Fixed(name) => {
                let value = self.fixed.remove(name).unwrap_or_else(|| self.generate(name));
                self.fixed.insert(name, value.clone());
                out.push(value);
            }
            Term::Literal(bytes) => out.push(bytes.clone()),
            Term::Row(name, opcode, fields) => {
                self.rows.push(name);
                out.push(Bytes::from_static(opcode));
                self.expand(fields, out);
            }
            Term::Rule(name) => {
                let rule = self.grammar.0.get(name);
                self.expand(rule.unwrap_or_else(|| panic!("{name} has no rule")), out);
            }
        }
    }

    fn call(&mut self, name: &str, numbers: &[usize], argument: &Term) -> Vec<Bytes> {
        let count = match name {
            "list" => [0, 1, 1, 1, 2, 3][self.rng.usize(..6)],
            "maybe" => self.rng.usize(..=1),
            "some" => self.rng.usize(1..=3),
            "times" => numbers[0],
            _ => 1,
        };
        let rows = self.rows.len();
        let terms = self.repeat(count, argument);
        let texts = || terms.iter().map(|term| str::from_utf8(term).unwrap());
        let sum = || texts().map(|text| text.parse::<i128>().unwrap()).sum::<i128>();
        let counted = |count: usize, bits: usize, bytes: &[u8]| {
            [&count.to_le_bytes()[..bits / 8], bytes].concat()
        };
        let end = numbers.get(1).copied();
        let cut = |it: &Bytes| Some(it.get(numbers[0]..end.unwrap_or(it.len()))?.to_vec());
        let zeros = || vec![0; end.map_or(0, |end| end - numbers[0])];
        let bytes = match name {
            "ask" => {
                self.rows.truncate(rows);
                cut(&(self.ask)(&terms.concat().into())).unwrap_or_else(zeros)
            }
            "checksum" => checksum(terms.concat().into()).to_le_bytes().to_vec(),
            "f" => texts().flat_map(str::parse::<f64>).sum::<f64>().to_le_bytes().to_vec(),
            "got" => {
                let mut own = self.outcomes.iter().rev().filter(|(row, _)| terms[0] == *row);
                own.find_map(|(_, outcome)| cut(outcome)).unwrap_or_else(zeros)
            }
            "join" => terms.concat(),
            "len" => counted(terms.iter().map(Bytes::len).sum(), numbers[0], &terms.concat()),
            "list" => counted(count, numbers[0], &terms.concat()),
            "maybe" | "some" | "times" => return terms,
            "sum" => sum().to_string().into_bytes(),
            "u" => sum().to_le_bytes()[..numbers[0] / 8].to_vec(),
            "unseen" => {
                self.rows.truncate(rows);
                return terms;
            }
            "value" => {
                let value = Vec::<u8>::read(&mut terms.concat().into()).unwrap_or_default();
                cut(&value.into()).unwrap_or_else(zeros)
            }
            "words" => {
                let values: Vec<_> = terms.iter().map(|it| counted(it.len(), 32, it)).collect();
                counted(values.len(), 32, &values.concat())
            }
            _ => panic!("{name} is no function"),
        };
        vec![bytes.into()]
    }
}

fn checksum(mut batches: Bytes) -> u32 {
    std::iter::from_fn(|| <Batch as Wire>::read(&mut batches).ok()).fold(0, |sum, batch| {
        // It covers the length of the records as eight bytes.
        let bytes = batch.to_bytes();
        let (header, records) = bytes.split_at(bytes.len() - batch.records.len());
        [header, &[0; 4], records].into_iter().fold(sum, crc32c::crc32c_append)
    })
}
