//! Peer selection: filters and load-balancing strategies.
//!
//! The page of `zmesh::route` describes it for users.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use zmesh_base::NodeId;
use zmesh_protocol::labels::Labels;

/// The label for a node's location, such as a data centre. Messages for any node stay in the
/// sender's zone if possible.
pub const ZONE_LABEL: &str = "zone";
/// The label for the preferred zone of leaders. Set the same value on all members.
pub const LEADER_ZONE_LABEL: &str = "leader-zone";

/// A joined peer, as routing sees it.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The peer's name.
    pub node: &'a NodeId,
    /// The peer's labels.
    pub labels: &'a Labels,
    /// Whether we dialed the peer. A peer may be linked in both directions.
    pub up: bool,
    /// Whether the peer dialed us.
    pub down: bool,
    /// The number of our requests in flight to the peer.
    pub in_flight: usize,
}

/// A condition on peers. Cheap to clone.
///
/// Equality tests ([`label`](Self::label), [`ne`](Self::ne), [`one_of`](Self::one_of)) compare
/// strings. Ordering tests (`gt`, `gte`, `lt`, `lte`, `between`) compare numerically if both sides
/// are finite decimal numbers, and otherwise compare the strings byte by byte.
///
/// A peer without the label never matches, except for `ne` and `not_one_of`, which it always
/// matches. [`not`](Self::not) inverts the whole result, so `gt(..).not()` matches such a peer too.
///
/// # Text form
///
/// A filter is a comma-separated list of conditions, all of which must hold. The empty string
/// matches every peer.
///
/// | text | filter |
/// |---|---|
/// | `role=math` | [`Filter::label`] |
/// | `zone!=b` | [`Filter::ne`] |
/// | `zone=a\|b`, `zone!=a\|b` | [`Filter::one_of`], [`Filter::not_one_of`] |
/// | `cores>4`, `cores>=4`, `cores<4`, `cores<=4` | [`Filter::gt`] and so on |
/// | `host~^db[0-9]`, `host!~^db` | [`Filter::matches`] and its negation |
/// | `host*=db` | [`Filter::contains`] |
/// | `gpu`, `!gpu` | [`Filter::has`] and its negation |
/// | `@up`, `@down` | [`Filter::up`], [`Filter::down`] |
/// | `@self` | [`Filter::with_self`] |
///
/// A comma within a value is written `\,`. Spaces around names, operators and values are ignored.
///
/// # Examples
///
/// ```
/// use zmesh::route::Filter;
/// let written = Filter::label("role", "math").and(Filter::gte("cores", "4")).down();
/// let read: Filter = "role=math,cores>=4,@down".parse()?;
/// assert_eq!(written.to_string(), read.to_string());
/// # Ok::<(), zmesh::route::InvalidFilter>(())
/// ```
#[derive(Clone)]
pub struct Filter(Arc<Expression>);

impl Filter {
    /// Matches every peer.
    pub fn any() -> Self {
        Self::all_of(Vec::new())
    }

    /// Whether this is [`Filter::any`].
    pub(crate) fn is_any(&self) -> bool {
        matches!(&*self.0, Expression::And(all) if all.is_empty())
    }

    /// Matches peers whose label is `value`.
    pub fn label(name: &str, value: &str) -> Self {
        Self::test(name, Test::OneOf(vec![value.to_owned()]))
    }

    /// Matches peers whose label differs from `value`, or is missing.
    pub fn ne(name: &str, value: &str) -> Self {
        Self::test(name, Test::NotOneOf(vec![value.to_owned()]))
    }

    /// Matches peers that have the label, whatever its value.
    pub fn has(name: &str) -> Self {
        Self::test(name, Test::Exists)
    }

    /// Matches peers whose label is greater than `value`.
    pub fn gt(name: &str, value: &str) -> Self {
        Self::test(name, Test::Order(Bound::Gt, value.to_owned()))
    }

    /// Matches peers whose label is `value` or greater.
    pub fn gte(name: &str, value: &str) -> Self {
        Self::test(name, Test::Order(Bound::Gte, value.to_owned()))
    }

    /// Matches peers whose label is less than `value`.
    pub fn lt(name: &str, value: &str) -> Self {
        Self::test(name, Test::Order(Bound::Lt, value.to_owned()))
    }

    /// Matches peers whose label is `value` or less.
    pub fn lte(name: &str, value: &str) -> Self {
        Self::test(name, Test::Order(Bound::Lte, value.to_owned()))
    }

    /// Matches peers whose label is between `low` and `high`, inclusive.
    pub fn between(name: &str, low: &str, high: &str) -> Self {
        Self::gte(name, low).and(Self::lte(name, high))
    }

    /// Matches peers whose label is one of `values`.
    pub fn one_of<V: Into<String>>(name: &str, values: impl IntoIterator<Item = V>) -> Self {
        Self::test(name, Test::OneOf(values.into_iter().map(Into::into).collect()))
    }

    /// Matches peers whose label is none of `values`, or missing.
    pub fn not_one_of<V: Into<String>>(name: &str, values: impl IntoIterator<Item = V>) -> Self {
        Self::test(name, Test::NotOneOf(values.into_iter().map(Into::into).collect()))
    }

    /// Matches peers whose label contains a match of the regular expression `pattern`.
    ///
    /// # Errors
    ///
    /// [`InvalidFilter`]: `pattern` is not a regular expression, or is too large.
    pub fn matches(name: &str, pattern: &str) -> Result<Self, InvalidFilter> {
        let regex = regex::Regex::new(pattern)
            .map_err(|error| InvalidFilter::new(pattern, &error.to_string()))?;
        Ok(Self::test(name, Test::Regex(regex)))
    }

    /// Matches peers whose label contains `part`.
    pub fn contains(name: &str, part: &str) -> Self {
        Self::test(name, Test::Contains(part.to_owned()))
    }

    /// Matches peers for which `predicate` is true. It runs while the node is locked, so it must be
    /// quick, and must not call the node, which would deadlock.
    pub fn predicate(predicate: impl Fn(&Candidate<'_>) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(Expression::Predicate(Box::new(predicate))))
    }

    /// Matches peers that match both filters.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self::all_of(vec![self, other])
    }

    /// Matches peers that match either filter.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self(Arc::new(Expression::Or(vec![self, other])))
    }

    /// Matches peers that do not match this filter.
    #[must_use]
    #[expect(clippy::should_implement_trait, reason = "reads as the other combinators do")]
    pub fn not(self) -> Self {
        Self(Arc::new(Expression::Not(self)))
    }

    /// Matches only peers that we dialed.
    #[must_use]
    pub fn up(self) -> Self {
        self.and(Self(Arc::new(Expression::Up)))
    }

    /// Matches only peers that dialed us.
    #[must_use]
    pub fn down(self) -> Self {
        self.and(Self(Arc::new(Expression::Down)))
    }

    /// Includes the sending node among the candidates, if its own labels match and it has a handler
    /// for the subject [default: only its peers].
    ///
    /// Useful when instances of one program call each other:
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use zmesh::route::Filter;
    /// let shards = Filter::label("role", "shard").with_self();
    /// let sizes = node.request_all::<_, u64>(&shards, "size", &()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_self(self) -> Self {
        self.and(Self(Arc::new(Expression::WithSelf)))
    }

    pub(crate) fn is_with_self(&self) -> bool {
        match &*self.0 {
            Expression::And(filters) | Expression::Or(filters) => {
                filters.iter().any(Self::is_with_self)
            }
            Expression::WithSelf => true,
            Expression::Down
            | Expression::Label { .. }
            | Expression::Not(_)
            | Expression::Predicate(_)
            | Expression::Up => false,
        }
    }

    /// Whether `candidate` matches.
    pub fn accepts(&self, candidate: &Candidate<'_>) -> bool {
        match &*self.0 {
            Expression::And(filters) => filters.iter().all(|filter| filter.accepts(candidate)),
            Expression::Down => candidate.down,
            Expression::Label { name, test } => test.holds(candidate.labels.get(name)),
            Expression::Not(filter) => !filter.accepts(candidate),
            Expression::Or(filters) => filters.iter().any(|filter| filter.accepts(candidate)),
            Expression::Predicate(predicate) => predicate(candidate),
            Expression::Up => candidate.up,
            Expression::WithSelf => true,
        }
    }

    fn test(name: &str, test: Test) -> Self {
        Self(Arc::new(Expression::Label { name: name.to_owned(), test }))
    }

    fn all_of(filters: Vec<Self>) -> Self {
        let flat = filters.into_iter().flat_map(|filter| match &*filter.0 {
            Expression::And(parts) => parts.clone(),
            Expression::Down
            | Expression::Label { .. }
            | Expression::Not(_)
            | Expression::Or(_)
            | Expression::Predicate(_)
            | Expression::Up
            | Expression::WithSelf => vec![filter],
        });
        Self(Arc::new(Expression::And(flat.collect())))
    }
}

impl Default for Filter {
    fn default() -> Self {
        Self::any()
    }
}

/// Formats the filter in its text form. Filters that the text form cannot express are shown with
/// parentheses, `or` and `not`.
impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |f: &mut fmt::Formatter<'_>, filters: &[Self], between: &str| {
            filters.iter().enumerate().try_for_each(|(i, filter)| {
                write!(f, "{}{filter}", if i == 0 { "" } else { between })
            })
        };
        match &*self.0 {
            Expression::And(filters) => joined(f, filters, ","),
            Expression::Down => f.write_str("@down"),
            Expression::Label { name, test } => test.write(f, name),
            Expression::Not(filter) => write!(f, "not({filter})"),
            Expression::Or(filters) => {
                f.write_str("(")?;
                joined(f, filters, " or ")?;
                f.write_str(")")
            }
            Expression::Predicate(_) => f.write_str("predicate"),
            Expression::Up => f.write_str("@up"),
            Expression::WithSelf => f.write_str("@self"),
        }
    }
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Filter({self})")
    }
}

impl FromStr for Filter {
    type Err = InvalidFilter;

    fn from_str(text: &str) -> Result<Self, InvalidFilter> {
        if text.trim().is_empty() {
            return Ok(Self::any());
        }
        let conditions = split_conditions(text);
        let filters = conditions.iter().map(|condition| parse_condition(condition.trim()));
        filters.collect::<Result<_, _>>().map(Self::all_of)
    }
}

impl<'de> serde::Deserialize<'de> for Filter {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Why a filter cannot be parsed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("invalid filter {filter:?}: {reason}")]
pub struct InvalidFilter {
    /// The invalid condition.
    pub filter: String,
    /// Why it is invalid.
    pub reason: String,
}

impl InvalidFilter {
    fn new(filter: &str, reason: &str) -> Self {
        Self { filter: filter.to_owned(), reason: reason.to_owned() }
    }
}

/// How one of several matching peers is chosen.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Choice {
    /// The peer with the fewest requests in flight; round robin among equals.
    #[default]
    LeastInFlight,
    /// A uniformly random peer.
    Random,
    /// Round robin: the least recently chosen peer, across all filters.
    RoundRobin,
    /// The same node for the same key, as long as that node is available. When a node joins or
    /// leaves, only its own keys move. All nodes make the same choice, in any language: see
    /// [`sticky_weight`]. The sender is therefore a candidate too, if it matches and has a handler.
    Sticky(Vec<u8>),
}

/// Chooses peers, and keeps the round-robin state.
///
/// The state is kept per peer and not per filter, so that calls with different filters do not
/// disturb each other's order and nothing has to be stored per filter.
#[derive(Debug)]
pub struct Chooser {
    rng: fastrand::Rng,
    choices: u64,
    /// The sequence number of each peer's last selection; peers without an entry come first.
    chosen: BTreeMap<NodeId, u64>,
}

impl Chooser {
    /// A chooser that has not chosen any peer yet.
    pub fn new(rng: fastrand::Rng) -> Self {
        Self { rng, choices: 0, chosen: BTreeMap::new() }
    }

    /// Picks one of `candidates`; `None` only if there are none. Except for [`Choice::Random`],
    /// their order does not matter.
    pub fn choose<'a>(
        &mut self,
        choice: &Choice,
        candidates: impl Iterator<Item = Candidate<'a>>,
    ) -> Option<&'a NodeId> {
        match choice {
            Choice::LeastInFlight => {
                // The name decides last, so that the order of the candidates does not.
                let pick = candidates
                    .min_by_key(|peer| (peer.in_flight, self.last_choice(peer.node), peer.node));
                self.mark(pick)
            }
            Choice::Random => self.random(candidates),
            Choice::RoundRobin => {
                let pick = candidates.min_by_key(|peer| (self.last_choice(peer.node), peer.node));
                self.mark(pick)
            }
            Choice::Sticky(key) => {
                let nodes = candidates.map(|candidate| candidate.node);
                nodes.max_by_key(|node| (sticky_weight(key, node), *node))
            }
        }
    }

    /// Forgets a peer that has left.
    pub fn forget(&mut self, node: &NodeId) {
        self.chosen.remove(node);
    }

    fn last_choice(&self, node: &NodeId) -> u64 {
        self.chosen.get(node).copied().unwrap_or(0)
    }

    fn mark<'a>(&mut self, pick: Option<Candidate<'a>>) -> Option<&'a NodeId> {
        let node = pick?.node;
        self.choices += 1;
        // Unlike `entry`, this clones the name only for a peer that is chosen for the first time.
        match self.chosen.get_mut(node) {
            Some(last) => *last = self.choices,
            None => drop(self.chosen.insert(node.clone(), self.choices)),
        }
        Some(node)
    }

    /// Reservoir sampling over a stream of unknown length: the n-th candidate replaces the pick
    /// with probability 1/n.
    fn random<'a>(
        &mut self,
        candidates: impl Iterator<Item = Candidate<'a>>,
    ) -> Option<&'a NodeId> {
        let mut pick = None;
        for (before, candidate) in candidates.enumerate() {
            if self.rng.usize(..=before) == 0 {
                pick = Some(candidate.node);
            }
        }
        pick
    }
}

/// The weight of `node` for `key`. The candidate with the highest weight owns the key (rendezvous
/// hashing).
///
/// The weight is the FNV-1a hash of the key, a zero byte and the node id, passed through the
/// SplitMix64 finalizer. FNV alone hardly mixes the last bytes into the high bits.
pub fn sticky_weight(key: &[u8], node: &NodeId) -> u64 {
    let bytes = key.iter().chain(&[0]).chain(node.as_str().as_bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

enum Expression {
    And(Vec<Filter>),
    Down,
    Label { name: String, test: Test },
    Not(Filter),
    Or(Vec<Filter>),
    Predicate(Predicate),
    Up,
    WithSelf,
}

type Predicate = Box<dyn Fn(&Candidate<'_>) -> bool + Send + Sync>;

enum Test {
    Contains(String),
    Exists,
    NotOneOf(Vec<String>),
    OneOf(Vec<String>),
    Order(Bound, String),
    Regex(regex::Regex),
}

impl Test {
    fn holds(&self, label: Option<&String>) -> bool {
        let Some(label) = label else { return matches!(self, Self::NotOneOf(_)) };
        match self {
            Self::Contains(part) => label.contains(part),
            Self::Exists => true,
            Self::NotOneOf(values) => !values.contains(label),
            Self::OneOf(values) => values.contains(label),
            Self::Order(bound, value) => bound.holds(compare(label, value)),
            Self::Regex(regex) => regex.is_match(label),
        }
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
        let escaped = |text: &str| text.replace(',', "\\,");
        match self {
            Self::Contains(part) => write!(f, "{name}*={}", escaped(part)),
            Self::Exists => f.write_str(name),
            Self::NotOneOf(values) => write!(f, "{name}!={}", escaped(&values.join("|"))),
            Self::OneOf(values) => write!(f, "{name}={}", escaped(&values.join("|"))),
            Self::Order(bound, value) => write!(f, "{name}{}{}", bound.sign(), escaped(value)),
            Self::Regex(regex) => write!(f, "{name}~{}", escaped(regex.as_str())),
        }
    }
}

#[derive(Clone, Copy)]
enum Bound {
    Gt,
    Gte,
    Lt,
    Lte,
}

impl Bound {
    fn holds(self, ordering: Ordering) -> bool {
        match self {
            Self::Gt => ordering.is_gt(),
            Self::Gte => ordering.is_ge(),
            Self::Lt => ordering.is_lt(),
            Self::Lte => ordering.is_le(),
        }
    }

    fn sign(self) -> &'static str {
        match self {
            Self::Gt => ">",
            Self::Gte => ">=",
            Self::Lt => "<",
            Self::Lte => "<=",
        }
    }
}

fn compare(a: &str, b: &str) -> Ordering {
    let number = |text: &str| text.parse::<f64>().ok().filter(|number| number.is_finite());
    match (number(a), number(b)) {
        (Some(x), Some(y)) => x.partial_cmp(&y).expect("finite numbers have an order"),
        _ => a.cmp(b),
    }
}

/// Splits at commas, except after a backslash, which is removed.
fn split_conditions(text: &str) -> Vec<String> {
    let mut conditions = vec![String::new()];
    let mut rest = text;
    while let Some(at) = rest.find(',') {
        let before = &rest[..at];
        let after = &rest[at + 1..];
        let condition = conditions.last_mut().expect("the list begins with one condition");
        match before.strip_suffix('\\') {
            Some(before) => {
                condition.push_str(before);
                condition.push(',');
            }
            None => {
                condition.push_str(before);
                conditions.push(String::new());
            }
        }
        rest = after;
    }
    conditions.last_mut().expect("the list begins with one condition").push_str(rest);
    conditions
}

fn parse_condition(text: &str) -> Result<Filter, InvalidFilter> {
    let error = |reason: &str| InvalidFilter::new(text, reason);
    match text {
        "" => return Err(error("a condition is empty")),
        "@up" => return Ok(Filter::any().up()),
        "@down" => return Ok(Filter::any().down()),
        "@self" => return Ok(Filter::any().with_self()),
        _ => {}
    }
    let name_end = text.find(|c| "=!<>~*".contains(c)).unwrap_or(text.len());
    let name = text[..name_end].trim();
    let rest = &text[name_end..];
    if name.is_empty()
        && let Some(missing) = rest.strip_prefix('!')
    {
        return match missing.trim() {
            "" => Err(error("no label is named")),
            name if name.contains(|c| "=!<>~*@".contains(c)) => Err(error("no label is named")),
            name => Ok(Filter::has(name).not()),
        };
    }
    if name.is_empty() {
        return Err(error("no label is named"));
    }
    if name.starts_with('@') {
        return Err(error("a direction is @up or @down"));
    }
    // Longer operators first: `>=` begins with `>`.
    const OPERATORS: [&str; 9] = ["!=", "!~", ">=", "<=", "*=", "=", ">", "<", "~"];
    if rest.is_empty() {
        return Ok(Filter::has(name));
    }
    let operator = OPERATORS.into_iter().find(|operator| rest.starts_with(operator));
    let operator = operator.ok_or_else(|| error("the operator is unknown"))?;
    let value = rest[operator.len()..].trim();
    Ok(match operator {
        "!=" => Filter::not_one_of(name, value.split('|')),
        "!~" => Filter::matches(name, value)?.not(),
        ">=" => Filter::gte(name, value),
        "<=" => Filter::lte(name, value),
        "*=" => Filter::contains(name, value),
        "=" => Filter::one_of(name, value.split('|')),
        ">" => Filter::gt(name, value),
        "<" => Filter::lt(name, value),
        _ => Filter::matches(name, value)?,
    })
}

#[cfg(test)]
mod tests;
