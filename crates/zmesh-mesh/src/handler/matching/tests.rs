//! Tests of `matching`.

use super::*;

fn pattern(text: &str) -> Pattern {
    match text.strip_prefix("regex:") {
        Some(expression) => Pattern::regex(expression).unwrap(),
        None => Pattern::new(text).unwrap(),
    }
}

fn registry(verb: Verb, patterns: &[&'static str]) -> Handlers<&'static str> {
    let mut handlers = Handlers::new();
    for text in patterns {
        handlers.insert(verb, pattern(text), *text).unwrap();
    }
    handlers
}

/// The result must not depend on registration order.
#[test]
fn most_specific_request_handler_wins() {
    let by_specificity = ["a.b.c", "a.b.*", "a.b.>", "a.*.c", "a.*.*", "a.>", "*.b.c", "*.>", ">"];
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..50 {
        let mut order = by_specificity;
        rng.shuffle(&mut order);
        let mut handlers = Handlers::new();
        let ids: BTreeMap<_, _> = order
            .iter()
            .map(|text| (*text, handlers.insert(Verb::Request, pattern(text), *text).unwrap()))
            .collect();
        for expected in by_specificity {
            let (id, handler) = handlers.request_handler("a.b.c").unwrap();
            assert_eq!((id, *handler), (ids[expected], expected), "registered as {order:?}");
            assert_eq!(handlers.remove(id), Some(expected));
            assert_eq!(handlers.remove(id), None);
        }
        assert!(handlers.request_handler("a.b.c").is_none());
    }
}

/// Regular expressions cannot be ranked by specificity, so they come last, in registration order.
#[test]
fn expressions_come_after_wildcards() {
    let mut handlers = registry(Verb::Request, &["regex:^a", "regex:b$", ">"]);
    for expected in [">", "regex:^a", "regex:b$"] {
        let (id, handler) = handlers.request_handler("a.b").unwrap();
        assert_eq!(*handler, expected);
        handlers.remove(id).unwrap();
    }
}

/// Each tick handler is called once, in registration order.
#[test]
fn tick_handlers_are_found_in_order_of_registration() {
    let all = ["a.>", "a.b", "regex:^a", "a.c", "a.b", "*.b", "a.b", ">"];
    let mut handlers = registry(Verb::Tick, &all);
    let found = |handlers: &Handlers<&'static str>, subject| -> Vec<&'static str> {
        let found: Vec<_> = handlers.tick_handlers(subject).collect();
        assert!(found.is_sorted_by_key(|(id, _)| *id));
        found.into_iter().map(|(_, handler)| *handler).collect()
    };
    assert_eq!(found(&handlers, "a.b"), ["a.>", "a.b", "regex:^a", "a.b", "*.b", "a.b", ">"]);
    assert_eq!(found(&handlers, "a.c"), ["a.>", "regex:^a", "a.c", ">"]);
    assert_eq!(found(&handlers, "_a.b"), [""; 0]);
    let second = handlers.tick_handlers("a.b").nth(1).unwrap().0;
    handlers.remove(second).unwrap();
    assert_eq!(found(&handlers, "a.b"), ["a.>", "regex:^a", "a.b", "*.b", "a.b", ">"]);
}

/// Two handlers for one request pattern would be ambiguous. Request and tick handlers do not
/// conflict.
#[test]
fn second_request_handler_with_the_same_pattern_is_refused() {
    for text in ["a.b", "a.*", "regex:a.b"] {
        let mut handlers = registry(Verb::Request, &[text]);
        let error = handlers.insert(Verb::Request, pattern(text), "second").unwrap_err();
        assert_eq!(error.pattern, text.trim_start_matches("regex:"));
        assert!(handlers.insert(Verb::Tick, pattern(text), "tick").is_ok());
        assert!(handlers.tick_handlers("a.b").map(|(_, handler)| *handler).eq(["tick"]));
        let (id, handler) = handlers.request_handler("a.b").unwrap();
        assert_eq!(*handler, text);
        handlers.remove(id).unwrap();
        assert!(handlers.insert(Verb::Request, pattern(text), "again").is_ok());
    }
    let mut handlers = registry(Verb::Request, &["a.b"]);
    assert!(handlers.insert(Verb::Request, Pattern::regex("a.b").unwrap(), "other").is_ok());
}
