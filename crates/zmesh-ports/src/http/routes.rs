//! Maps request paths to routes.
//!
//! Pure.

use super::page;
use super::problem::HttpProblem;

/// A route. Its path parameters are still percent-encoded.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum HttpRoute<'a> {
    Access,
    Call { subject: &'a str },
    DeadLetter { topic: &'a str, group: &'a str, offset: &'a str },
    DeadLetters { topic: &'a str, group: &'a str },
    Deliveries { topic: &'a str, group: &'a str },
    Delivery { topic: &'a str, group: &'a str, delivery: &'a str },
    Group { topic: &'a str, group: &'a str },
    Feed { name: &'a str },
    Feeds,
    Job { topic: &'a str, id: &'a str },
    Jobs { topic: &'a str },
    Key { key: &'a str },
    Keys,
    Lease { lease: &'a str },
    Leases,
    Livez,
    Lock { name: &'a str },
    Metrics,
    Mirrors,
    MonitorHistory,
    MonitorNodes,
    MonitorRules,
    MonitorTopics,
    NatsHealth,
    NatsServer,
    NatsStreams,
    OpenApi,
    Outbox,
    OutboxTopic { topic: &'a str },
    Console,
    ConsoleFile { path: &'static str },
    PeriodicJob { topic: &'a str, name: &'a str },
    PeriodicJobs { topic: &'a str },
    Promotion,
    Publications { subject: &'a str },
    Queue { topic: &'a str },
    QueuedJob { queue: &'a str, id: &'a str },
    QueuedJobs { queue: &'a str },
    Queues,
    Readyz,
    Record { topic: &'a str, offset: &'a str },
    Records { topic: &'a str },
    Request { subject: &'a str },
    Schedule { topic: &'a str },
    Scheduled { topic: &'a str, id: &'a str },
    Status,
    Tick { subject: &'a str },
    Topic { topic: &'a str },
    Topics,
    Transactions,
    Tree,
    Ttl { key: &'a str },
    Whoami,
}

impl<'a> HttpRoute<'a> {
    /// Returns the route that matches `path`.
    #[expect(clippy::too_many_lines, reason = "a table with one row for each route")]
    pub(super) fn of(path: &'a str) -> Result<Self, HttpProblem> {
        // Keys and lock names may contain slashes, which need not be encoded.
        if let Some(key) = path.strip_prefix("/v1/keys/").filter(|key| !key.is_empty()) {
            return Ok(Self::Key { key });
        }
        if let Some(name) = path.strip_prefix("/v1/locks/").filter(|name| !name.is_empty()) {
            return Ok(Self::Lock { name });
        }
        if let Some(key) = path.strip_prefix("/v1/ttl/").filter(|key| !key.is_empty()) {
            return Ok(Self::Ttl { key });
        }
        let parts: Vec<_> = path.trim_matches('/').split('/').collect();
        Ok(match *parts {
            [""] => Self::Console,
            ["healthz"] => Self::NatsHealth,
            ["jsz"] => Self::NatsStreams,
            ["livez"] => Self::Livez,
            ["metrics"] => Self::Metrics,
            ["openapi.json"] => Self::OpenApi,
            ["readyz"] => Self::Readyz,
            ["varz"] => Self::NatsServer,
            ["v1", "access"] => Self::Access,
            ["v1", "calls", subject] => Self::Call { subject },
            ["v1", "feeds"] => Self::Feeds,
            ["v1", "feeds", name] => Self::Feed { name },
            ["v1", "keys"] => Self::Keys,
            ["v1", "leases", lease] => Self::Lease { lease },
            ["v1", "leases"] => Self::Leases,
            ["v1", "mirrors"] => Self::Mirrors,
            ["v1", "mirrors", "promotion"] => Self::Promotion,
            ["v1", "monitor", "history"] => Self::MonitorHistory,
            ["v1", "monitor", "nodes"] => Self::MonitorNodes,
            ["v1", "monitor", "rules"] => Self::MonitorRules,
            ["v1", "monitor", "topics"] => Self::MonitorTopics,
            ["v1", "outbox"] => Self::Outbox,
            ["v1", "outbox", topic] => Self::OutboxTopic { topic },
            ["v1", "publications", subject] => Self::Publications { subject },
            ["v1", "queues"] => Self::Queues,
            ["v1", "queues", queue, "jobs"] => Self::QueuedJobs { queue },
            ["v1", "queues", queue, "jobs", id] => Self::QueuedJob { queue, id },
            ["v1", "requests", subject] => Self::Request { subject },
            ["v1", "status"] => Self::Status,
            ["v1", "ticks", subject] => Self::Tick { subject },
            ["v1", "topics"] => Self::Topics,
            ["v1", "topics", topic] => Self::Topic { topic },
            ["v1", "topics", topic, "jobs", id] => Self::Job { topic, id },
            ["v1", "topics", topic, "jobs"] => Self::Jobs { topic },
            ["v1", "topics", topic, "periodic", name] => Self::PeriodicJob { topic, name },
            ["v1", "topics", topic, "periodic"] => Self::PeriodicJobs { topic },
            ["v1", "topics", topic, "queue"] => Self::Queue { topic },
            ["v1", "topics", topic, "records"] => Self::Records { topic },
            ["v1", "topics", topic, "records", offset] => Self::Record { topic, offset },
            ["v1", "topics", topic, "scheduled"] => Self::Schedule { topic },
            ["v1", "topics", topic, "scheduled", id] => Self::Scheduled { topic, id },
            ["v1", "topics", topic, "groups", group, "dead"] => Self::DeadLetters { topic, group },
            ["v1", "topics", topic, "groups", group, "dead", offset] => {
                Self::DeadLetter { topic, group, offset }
            }
            ["v1", "topics", topic, "groups", group, "deliveries"] => {
                Self::Deliveries { topic, group }
            }
            ["v1", "topics", topic, "groups", group, "deliveries", delivery] => {
                Self::Delivery { topic, group, delivery }
            }
            ["v1", "topics", topic, "groups", group] => Self::Group { topic, group },
            ["v1", "transactions"] => Self::Transactions,
            ["v1", "tree"] => Self::Tree,
            ["v1", "whoami"] => Self::Whoami,
            _ => match page::file(path) {
                Some((path, _)) => Self::ConsoleFile { path },
                None => return Err(HttpProblem::no_such_path(path)),
            },
        })
    }

    /// Returns the path template, with placeholders for the parameters.
    pub(super) const fn pattern(self) -> &'static str {
        match self {
            Self::Access => "/v1/access",
            Self::Call { .. } => "/v1/calls/{subject}",
            Self::DeadLetter { .. } => "/v1/topics/{topic}/groups/{group}/dead/{offset}",
            Self::DeadLetters { .. } => "/v1/topics/{topic}/groups/{group}/dead",
            Self::Deliveries { .. } => "/v1/topics/{topic}/groups/{group}/deliveries",
            Self::Delivery { .. } => "/v1/topics/{topic}/groups/{group}/deliveries/{delivery}",
            Self::Group { .. } => "/v1/topics/{topic}/groups/{group}",
            Self::Feed { .. } => "/v1/feeds/{name}",
            Self::Feeds => "/v1/feeds",
            Self::Job { .. } => "/v1/topics/{topic}/jobs/{id}",
            Self::Jobs { .. } => "/v1/topics/{topic}/jobs",
            Self::Key { .. } => "/v1/keys/{key}",
            Self::Keys => "/v1/keys",
            Self::Lease { .. } => "/v1/leases/{lease}",
            Self::Leases => "/v1/leases",
            Self::Livez => "/livez",
            Self::Lock { .. } => "/v1/locks/{name}",
            Self::Metrics => "/metrics",
            Self::Mirrors => "/v1/mirrors",
            Self::PeriodicJob { .. } => "/v1/topics/{topic}/periodic/{name}",
            Self::PeriodicJobs { .. } => "/v1/topics/{topic}/periodic",
            Self::Promotion => "/v1/mirrors/promotion",
            Self::Queue { .. } => "/v1/topics/{topic}/queue",
            Self::QueuedJob { .. } => "/v1/queues/{queue}/jobs/{id}",
            Self::QueuedJobs { .. } => "/v1/queues/{queue}/jobs",
            Self::Queues => "/v1/queues",
            Self::MonitorHistory => "/v1/monitor/history",
            Self::MonitorNodes => "/v1/monitor/nodes",
            Self::MonitorRules => "/v1/monitor/rules",
            Self::MonitorTopics => "/v1/monitor/topics",
            Self::NatsHealth => "/healthz",
            Self::NatsServer => "/varz",
            Self::NatsStreams => "/jsz",
            Self::OpenApi => "/openapi.json",
            Self::Outbox => "/v1/outbox",
            Self::OutboxTopic { .. } => "/v1/outbox/{topic}",
            Self::Console => "/",
            Self::ConsoleFile { path } => path,
            Self::Publications { .. } => "/v1/publications/{subject}",
            Self::Readyz => "/readyz",
            Self::Record { .. } => "/v1/topics/{topic}/records/{offset}",
            Self::Records { .. } => "/v1/topics/{topic}/records",
            Self::Request { .. } => "/v1/requests/{subject}",
            Self::Schedule { .. } => "/v1/topics/{topic}/scheduled",
            Self::Scheduled { .. } => "/v1/topics/{topic}/scheduled/{id}",
            Self::Status => "/v1/status",
            Self::Tick { .. } => "/v1/ticks/{subject}",
            Self::Topic { .. } => "/v1/topics/{topic}",
            Self::Topics => "/v1/topics",
            Self::Transactions => "/v1/transactions",
            Self::Tree => "/v1/tree",
            Self::Ttl { .. } => "/v1/ttl/{key}",
            Self::Whoami => "/v1/whoami",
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
    fn paths_map_to_routes() {
        for (path, route) in [
            ("/v1/keys/", HttpRoute::Keys),
            ("/v1/keys/a/b%2Fc/", HttpRoute::Key { key: "a/b%2Fc/" }),
            ("/v1/topics/t/records/7", HttpRoute::Record { topic: "t", offset: "7" }),
            ("/livez/", HttpRoute::Livez),
        ] {
            assert_eq!(HttpRoute::of(path), Ok(route), "{path}");
        }
        for path in ["/v2/keys", "/v1", "/v1/topics/a/b", "/v1/requests"] {
            HttpRoute::of(path).unwrap_err();
        }
    }
}
