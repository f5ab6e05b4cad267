//! Other people's text cannot control a terminal, and reaches pipes unchanged.

use zmesh::route::Filter;
use zmesh::{HandlerError, Node, Peer};
use zmesh_testkit::processes::DEADLINE;

use super::nodes::Served;
use super::terminal::Terminal;

/// Sets the title, clears the screen in two ways, and reverses the line.
const HOSTILE: &str = "a\x1b]0;title\x07\x1b[2J\u{9b}2J\u{202e}z";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs script and bash"]
async fn no_command_passes_escape_sequences_to_a_terminal() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    assert_eq!(served.run(&["kv", "set", HOSTILE, HOSTILE]).exit, 0);
    assert_eq!(served.run(&["kv", "set", "k", HOSTILE]).exit, 0);
    assert_eq!(served.run(&["log", "append", "t", HOSTILE, "--key", HOSTILE]).exit, 0);
    let socket = |name: &str| format!("ipc://{}", served.dir().join(name).display());
    let rust = Node::builder("rust").bind(socket("rust")).connect(socket("socket"));
    let rust = rust.label("note", HOSTILE).start().unwrap();
    rust.on_request("fail", async |_: Peer, _: u8| Err::<(), _>(HandlerError::refused(HOSTILE)))
        .unwrap();
    rust.on_request("say", async |_: Peer, _: u8| Ok::<_, HandlerError>(HOSTILE)).unwrap();
    rust.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();

    let mut terminal = Terminal::open(served.dir());
    for command in [
        "kv get k",
        "kv get k --json",
        "kv list",
        "kv history k",
        "log read t",
        "log read t --json",
        "peers",
        // The progress bar has escape sequences of its own.
        "dump - 2>/dev/null",
        "request say 1 --to rust",
        "request fail 1 --to rust",
        "request fail 1 --to rust --json",
    ] {
        terminal.press(&format!("$BINARY {command} --connect ipc://socket --timeout 20s\n"));
        let shown = terminal.until_prompt();
        let raw = shown.contains(['\x1b', '\x07', '\u{9b}', '\u{202e}']);
        assert!(shown.contains("title") && !raw, "{command}: {shown:?}");
    }
    assert_eq!(served.run(&["kv", "get", "k"]).stdout, HOSTILE);
    assert_eq!(served.run(&["log", "read", "t"]).stdout, format!("{HOSTILE}\n"));
}

#[test]
#[ignore = "full tier: needs script and bash"]
fn log_output_escapes_its_fields() {
    let dir = tempfile::tempdir().unwrap();
    let mut terminal = Terminal::open(dir.path());
    for format in ["text", "json"] {
        // The node logs the address on which it listens.
        let node =
            r#"serve --exit-with-parent --bind "ipc://$(printf 'title\302\2332J\342\200\256')""#;
        terminal.press(&format!("$BINARY {node} --log-format {format} </dev/null >/dev/null\n"));
        let shown = terminal.until_prompt();
        assert!(shown.contains(r"2J\u202e") && !shown.contains(['\u{9b}', '\u{202e}']), "{shown}");
    }
}
