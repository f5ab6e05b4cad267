//! The settings of `zmesh serve --nats`. `tests/api/nats.rs` tests the protocol.

use super::run;

#[test]
fn nats_port_is_local_unless_it_has_tokens_and_its_settings_need_each_other() {
    for (args, reason) in [
        (&["--nats", "0.0.0.0"][..], "--nats-token-file"),
        (&["--nats", "--key-file", "k"], "--nats-token-file"),
        (&["--nats", "--nats-cert", "c"], "--nats-key"),
        (&["--nats", "--nats-payload-max", "9MiB"], "limits.payload_max"),
        (&["--nats-advertise", "a"], "--nats"),
    ] {
        let refused = run(&[&["config", "check"], args].concat());
        assert!(refused.exit == 2 && refused.stderr.contains(reason), "{refused:?}");
    }
    let printed = run(&["config", "print", "--nats"]).stdout;
    assert!(printed.contains("nats = \"127.0.0.1:4222\" # --nats"), "{printed}");
}
