//! Renders the declared table as a page of the manual.

use super::{Client, Outcome, Situation, outcome};

const INTRODUCTION: &str = "\
# Clients and situations

This table shows how each kind of client fares in each situation. A test checks every cell, with real processes.

- **works**: reads and writes succeed, and a watch or blocking read misses nothing.
- **refused**: operations fail with an error that names the cause. No read returns stale data.
- **n/a**: the client cannot be in this situation.
";

pub(super) fn render() -> String {
    let titles: Vec<_> = Client::ALL.iter().map(|client| client.title()).collect();
    let mut lines =
        vec![INTRODUCTION.to_owned(), format!("| Situation | {} |", titles.join(" | "))];
    lines.push(format!("|---|{}", "---|".repeat(titles.len())));
    let mut notes = Vec::new();
    for situation in Situation::ALL {
        let cell = |client: &Client| match outcome(*client, *situation) {
            Outcome::Works => "works".to_owned(),
            Outcome::Refused => "refused".to_owned(),
            Outcome::NotApplicable(reason) => {
                notes.push(format!("{}. {}: {reason}", notes.len() + 1, client.title()));
                format!("n/a ({})", notes.len())
            }
        };
        let cells: Vec<_> = Client::ALL.iter().map(cell).collect();
        lines.push(format!("| {} | {} |", situation.title(), cells.join(" | ")));
    }
    lines.push(String::new());
    lines.extend(notes);
    lines.push("\n## Situations\n\n| Situation | Meaning |\n|---|---|".to_owned());
    lines.extend(Situation::ALL.iter().map(|it| format!("| {} | {} |", it.title(), meaning(*it))));
    lines.join("\n") + "\n"
}

fn meaning(situation: Situation) -> &'static str {
    match situation {
        Situation::KilledLeader => {
            "The leader's process is killed. The ports are those of a node without a replica."
        }
        Situation::SilentLeader => {
            "The same, but the process is suspended, so that its connections stay open."
        }
        Situation::RemovedMember => {
            "The member that the client is connected to is removed from the cluster, and keeps \
             running."
        }
        Situation::NoQuorum => {
            "Two of three members are killed. The client works again once they have restarted."
        }
        Situation::BehindHub => {
            "The client publishes to a subscriber in [another site](../operating/sites.md)."
        }
        Situation::DialingPeer => "The client publishes to a subscriber that does not listen.",
        Situation::PausedNode => {
            "The same, while the only node between them is suspended for a second. Nothing is lost."
        }
        Situation::KilledRelay => {
            "The subscriber is linked to two other members, and the one that has relayed for it is \
             killed. Nothing is lost."
        }
        Situation::Drain => "The leader shuts down gracefully while the client writes.",
        Situation::LargestValue => {
            "A value of the [maximum size](../reference/limits.md#store) is written and read. A \
             larger one is refused."
        }
        Situation::StopsReading => {
            "A watch or blocking read is not read while large values arrive, and is then resumed. \
             Other operations continue meanwhile."
        }
        Situation::Denied => {
            "The client has no token or password, or a key that is not on the \
             [allow-list](../operating/secure.md). Its write has no effect."
        }
    }
}
