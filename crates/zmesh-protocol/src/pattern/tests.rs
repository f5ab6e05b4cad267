//! Tests of `pattern`.

use proptest::prelude::*;

use super::*;

fn pattern(text: &str) -> Pattern {
    match text.strip_prefix("regex:") {
        Some(expression) => Pattern::regex(expression).unwrap(),
        None => Pattern::new(text).unwrap(),
    }
}

/// Wildcards follow the familiar NATS rules.
#[test]
fn wildcards_match_whole_words() {
    for (text, matching, other) in [
        ("a.b", &["a.b"][..], &["a", "a.b.c", "a.bb"][..]),
        ("a.*", &["a.b", "a.c"], &["a", "a.b.c", "b.a"]),
        ("*.b", &["a.b"], &["b", "a.c", "a.b.c", "_a.b"]),
        ("a.>", &["a.b", "a.b.c"], &["a", "b.a"]),
        (">", &["a", "a.b"], &["_a", "_zmesh.log"]),
        ("a.*.>", &["a.b.c", "a.b.c.d"], &["a", "a.b"]),
        ("_a.*", &["_a.b"], &["_a"]),
        ("regex:^a[0-9]+$", &["a1", "a22"], &["a", "a1.b"]),
        ("regex:sum", &["math.sum", "sum.all"], &["math", "_sum"]),
    ] {
        let pattern = pattern(text);
        assert_eq!(pattern.as_str(), text.trim_start_matches("regex:"));
        assert!(matching.iter().all(|subject| pattern.matches(subject)), "{text}");
        assert!(!other.iter().any(|subject| pattern.matches(subject)), "{text}");
    }
}

/// A pattern that could never match as written is rejected immediately.
#[test]
fn malformed_patterns_are_refused() {
    for bad in ["a*", "a.>.b", ">>", "a.b>", "*b.c"] {
        assert!(matches!(Pattern::new(bad), Err(InvalidPattern::Wildcard { .. })), "{bad}");
    }
    for bad in ["", ".", "a..*", "*.", ".>", "a b", "é.*", &"a".repeat(256)] {
        assert!(matches!(Pattern::new(bad), Err(InvalidPattern::Subject(_))), "{bad}");
    }
    for bad in
        ["(", r"(a)\1", "a{1000}{1000}", &"(".repeat(100), &format!("{0}a", "(?:".repeat(60))]
    {
        assert!(matches!(Pattern::regex(bad), Err(InvalidPattern::Regex(_))), "{bad}");
    }
    let long = Pattern::regex(&"a".repeat(REGEX_BYTES_MAX + 1));
    assert_eq!(long, Err(InvalidPattern::RegexLength { bytes: 1_025 }));
    assert!(Pattern::regex(&"a".repeat(REGEX_BYTES_MAX)).is_ok());
}

proptest! {
    /// Compares each wildcard pattern with the equivalent regular expression.
    #[test]
    fn wildcards_agree_with_their_expression(
        words in prop::collection::vec("[ab*]", 1..4),
        follow: bool,
        subject in "[ab](\\.[ab]){0,4}",
    ) {
        let mut text = words.join(".");
        let mut expression = text.replace('.', r"\.").replace('*', "[^.]+");
        if follow {
            text.push_str(".>");
            expression.push_str(r"\..+");
        }
        let expression = Regex::new(&format!("^{expression}$")).unwrap();
        prop_assert_eq!(pattern(&text).matches(&subject), expression.is_match(&subject));
    }

    /// Patterns come from configuration and subjects from peers, so neither may cause a panic.
    #[test]
    fn any_text_is_a_pattern_or_an_error(text in "[ab.*>_ ]{0,12}", subject in "[ab._]{0,12}") {
        if let Ok(pattern) = Pattern::new(&text) {
            let exact = !text.contains(['*', '>']);
            prop_assert_eq!(pattern.is_exact(), exact);
            prop_assert!(!exact || pattern.matches(&subject) == (text == subject));
        }
        let _ = Pattern::regex(&text);
    }
}
