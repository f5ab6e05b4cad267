//! The table of routes: the path of each, and the [`Contract`] of each of its methods.
//!
//! To add a route, add its row. The compiler then asks for its handler in `api`, and a test for its
//! description in `openapi.json`.
//!
//! Pure.

pub(super) mod contract;

use std::sync::LazyLock;

use matchit::{Params, Router};

use self::contract::{Contract, delete, get, get_with_any_parameters, post, put};
use super::page;
use super::problem::HttpProblem;

/// Declares [`HttpRoute`] from rows of `"pattern" => Name { parameters } [contracts]`.
macro_rules! routes {
    ($($pattern:literal => $name:ident $({ $($field:ident),+ })? [$($contract:expr),+ $(,)?])+) => {
        /// A route. Its path parameters are still percent-encoded.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub(super) enum HttpRoute<'a> {
            $($name $({ $($field: &'a str),+ })?,)+
            ConsoleFile { path: &'static str },
        }

        const ROUTES: &[(&str, RouteOfParameters)] = &[$(
            ($pattern, |_found| HttpRoute::$name $({
                $($field: _found.get(stringify!($field)).expect("it is in the pattern")),+
            })?),
        )+];

        impl HttpRoute<'_> {
            /// Returns the path template, with placeholders for the parameters.
            pub(super) const fn pattern(self) -> &'static str {
                match self {
                    $(Self::$name { .. } => $pattern,)+
                    Self::ConsoleFile { path } => path,
                }
            }

            /// Returns the contract of each method.
            pub(super) fn contracts(self) -> Vec<Contract> {
                match self {
                    $(Self::$name { .. } => vec![$($contract),+],)+
                    Self::ConsoleFile { .. } => vec![get_with_any_parameters()],
                }
            }
        }
    };
}

routes! {
    "/" => Console [get_with_any_parameters()]
    "/healthz" => NatsHealth [get_with_any_parameters()]
    "/jsz" => NatsStreams [get_with_any_parameters()]
    "/livez" => Livez [get_with_any_parameters()]
    "/metrics" => Metrics [get_with_any_parameters()]
    "/openapi.json" => OpenApi [get_with_any_parameters()]
    "/readyz" => Readyz [get_with_any_parameters()]
    "/varz" => NatsServer [get_with_any_parameters()]
    "/v1/access" => Access [get(&[])]
    "/v1/calls/{subject}" => Call { subject } [post(&["idempotent", "timeout"]).body()]
    "/v1/feeds" => Feeds [get(&[])]
    "/v1/feeds/{name}" => Feed { name } [
        get(&[]),
        put(&["prefix", "topic", "current_keys"]),
        delete(&[]),
    ]
    "/v1/keys" => Keys [
        get(&["prefix", "from", "at", "limit", "keys_only"]).stream(&["prefix", "after"]),
    ]
    "/v1/keys/{key}" => Key { key } [
        get(&["at"]).guards(CONDITIONAL_READ).stream(&["after"]),
        put(&["ttl", "lease"]).guards(CONDITIONAL_WRITE).body(),
        delete(&[]).guards(CONDITIONAL_WRITE),
    ]
    "/v1/leases" => Leases [post(&["ttl"]).guards(IDEMPOTENT)]
    "/v1/leases/{lease}" => Lease { lease } [
        post(&[]).guards(IDEMPOTENT),
        delete(&[]).guards(IDEMPOTENT),
    ]
    "/v1/locks/{name}" => Lock { name } [get(&[]), put(&["lease", "wait"]), delete(&["lease"])]
    "/v1/mirrors" => Mirrors [get(&[])]
    "/v1/mirrors/promotion" => Promotion [post(&[])]
    "/v1/monitor/history" => MonitorHistory [get(&["node", "topic", "group"])]
    "/v1/monitor/links" => MonitorLinks [get(&["node"])]
    "/v1/monitor/nodes" => MonitorNodes [get(&[])]
    "/v1/monitor/rules" => MonitorRules [get(&[])]
    "/v1/monitor/topics" => MonitorTopics [get(&[])]
    "/v1/outbox" => Outbox [get(&[])]
    "/v1/outbox/{topic}" => OutboxTopic { topic } [
        get(&["limit"]),
        delete(&["through", "scheduled"]),
    ]
    "/v1/publications/{subject}" => Publications { subject } [
        get(&["group", "topic", "from"]),
        post(&["topic"]).body(),
    ]
    "/v1/queues" => Queues [get(&[])]
    "/v1/queues/{queue}" => JobQueue { queue } [get(&[])]
    "/v1/queues/{queue}/jobs" => QueuedJobs { queue } [
        get(&["search", "state", "from", "limit", "bytes"]),
        post(&["id", "key", "keep_result", "deliver_at", "deliver_after"]).guards(IDEMPOTENT).body(),
    ]
    "/v1/queues/{queue}/jobs/{id}" => QueuedJob { queue, id } [
        get(&["wait"]),
        post(&["enqueued"]),
        delete(&["stop", "enqueued"]),
    ]
    "/v1/requests/{subject}" => Request { subject } [post(&["to", "any", "timeout"]).body()]
    "/v1/status" => Status [get(&["all"])]
    "/v1/ticks/{subject}" => Tick { subject } [post(&["to", "any", "all"]).body()]
    "/v1/topics" => Topics [get(&["prefix", "after", "limit"])]
    "/v1/topics/{topic}" => Topic { topic } [get(&[])]
    "/v1/topics/{topic}/groups/{group}" => Group { topic, group } [
        get(&[]),
        put(GROUP_OPTIONS),
        post(GROUP_CHANGES),
        delete(&[]),
    ]
    "/v1/topics/{topic}/groups/{group}/dead" => DeadLetters { topic, group } [
        get(&["from", "limit", "bytes", "records", "decode"]),
        post(&["offsets", "all"]),
        delete(&["offsets", "all"]),
    ]
    "/v1/topics/{topic}/groups/{group}/dead/{offset}" => DeadLetter { topic, group, offset } [
        get(&[]),
        post(&[]),
        delete(&[]),
    ]
    "/v1/topics/{topic}/groups/{group}/deliveries" => Deliveries { topic, group } [
        post(&["member", "limit", "wait"]),
    ]
    "/v1/topics/{topic}/groups/{group}/deliveries/{delivery}" =>
    Delivery { topic, group, delivery } [
        post(&["verdict", "after", "error"]),
    ]
    "/v1/topics/{topic}/jobs" => Jobs { topic } [
        post(&["key", "keep_result"]).guards(IDEMPOTENT).body(),
    ]
    "/v1/topics/{topic}/jobs/{id}" => Job { topic, id } [get(&["wait"])]
    "/v1/topics/{topic}/periodic" => PeriodicJobs { topic } [get(&[])]
    "/v1/topics/{topic}/periodic/{name}" => PeriodicJob { topic, name } [
        get(&[]),
        put(PERIODIC_OPTIONS).body(),
        delete(&[]),
    ]
    "/v1/topics/{topic}/queue" => Queue { topic } [get(&[]), put(QUEUE_OPTIONS), delete(&[])]
    "/v1/topics/{topic}/records" => Records { topic } [
        get(&["from", "limit", "bytes", "decode"]).stream(&["from"]),
        post(&["key", "at", "deliver_at", "deliver_after"]).guards(IDEMPOTENT).body(),
    ]
    "/v1/topics/{topic}/records/{offset}" => Record { topic, offset } [get(&["decode"])]
    "/v1/topics/{topic}/scheduled" => Schedule { topic } [
        get(&["after", "limit", "bytes", "records", "decode"]),
    ]
    "/v1/topics/{topic}/scheduled/{id}" => Scheduled { topic, id } [delete(&[])]
    "/v1/transactions" => Transactions [post(&[]).guards(IDEMPOTENT).body()]
    "/v1/tree" => Tree [get(&["prefix", "from", "limit", "bytes"])]
    "/v1/ttl/{key}" => Ttl { key } [
        get(&[]).guards(CONDITIONAL_READ),
        put(&["ttl"]).guards(CONDITIONAL_WRITE),
        delete(&[]).guards(CONDITIONAL_WRITE),
    ]
    "/v1/whoami" => Whoami [get(&["key", "topic"])]
}

const IDEMPOTENT: &[&str] = &["idempotency-key"];
const CONDITIONAL_READ: &[&str] = &["if-match", "if-none-match"];
const CONDITIONAL_WRITE: &[&str] = &["idempotency-key", "if-match", "if-none-match"];

/// The parameters that create a consumer group.
const GROUP_OPTIONS: &[&str] = &[
    "from",
    "timeout",
    "tries",
    "ordered_by_key",
    "backoff",
    "backoff_factor",
    "backoff_max",
    "backoff_jitter",
];

/// The parameters that change one.
const GROUP_CHANGES: &[&str] = &[
    "from",
    "timeout",
    "tries",
    "paused",
    "backoff",
    "backoff_factor",
    "backoff_max",
    "backoff_jitter",
];

const PERIODIC_OPTIONS: &[&str] = &["every", "cron", "zone", "skip_overlap", "key"];
const QUEUE_OPTIONS: &[&str] = &["until_consumed", "rejects_when_full"];

type RouteOfParameters = for<'a> fn(&Params<'_, 'a>) -> HttpRoute<'a>;

static ROUTER: LazyLock<Router<RouteOfParameters>> = LazyLock::new(|| {
    let mut router = Router::new();
    for (pattern, route) in ROUTES {
        // Keys and lock names may contain slashes, which need not be encoded.
        let pattern = pattern.replace("{key}", "{*key}").replace("locks/{name}", "locks/{*name}");
        router.insert(pattern, *route).expect("no two routes have the same path");
    }
    router
});

impl<'a> HttpRoute<'a> {
    /// Returns the route that matches `path`.
    pub(super) fn of(path: &'a str) -> Result<Self, HttpProblem> {
        // A trailing slash is part of a key, and means nothing elsewhere.
        if let Ok(found) = ROUTER.at(path).or_else(|_| ROUTER.at(path.trim_end_matches('/'))) {
            return Ok((found.value)(&found.params));
        }
        match page::file(path) {
            Some((path, _)) => Ok(Self::ConsoleFile { path }),
            None => Err(HttpProblem::no_such_path(path)),
        }
    }

    /// Returns whether this is a health probe, which is served without a token and even under
    /// overload.
    pub(super) const fn is_probe(self) -> bool {
        matches!(self, Self::Livez | Self::NatsHealth | Self::Readyz)
    }

    /// Returns whether this route is read by tools for NATS that cannot send a token.
    pub(super) const fn is_nats_monitoring(self) -> bool {
        matches!(self, Self::NatsServer | Self::NatsStreams)
    }

    /// Returns whether the route requires a token. The console's files do not: the console prompts
    /// for one.
    pub(super) const fn needs_token(self) -> bool {
        !matches!(self, Self::Console | Self::ConsoleFile { .. }) && !self.is_probe()
    }
}

/// Returns whether a path has the form of the monitoring routes of `nats-server`, such as `/connz`.
pub(super) fn resembles_nats_monitoring(path: &str) -> bool {
    let name = path.trim_matches('/');
    name.ends_with('z') && !name.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pattern_leads_to_its_own_route() {
        for (pattern, _) in ROUTES {
            assert_eq!(HttpRoute::of(pattern).unwrap().pattern(), *pattern);
        }
    }

    #[test]
    fn paths_map_to_routes() {
        for (path, route) in [
            ("/v1/keys/", HttpRoute::Keys),
            ("/v1/keys/a/b%2Fc/", HttpRoute::Key { key: "a/b%2Fc/" }),
            ("/v1/topics/t/records/7", HttpRoute::Record { topic: "t", offset: "7" }),
            ("/v1/locks/a/b", HttpRoute::Lock { name: "a/b" }),
            ("/v1/topics/t/", HttpRoute::Topic { topic: "t" }),
            ("/livez/", HttpRoute::Livez),
        ] {
            assert_eq!(HttpRoute::of(path), Ok(route), "{path}");
        }
        for path in ["/v2/keys", "/v1", "/v1/topics/a/b", "/v1/requests"] {
            HttpRoute::of(path).unwrap_err();
        }
    }
}
