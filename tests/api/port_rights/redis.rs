//! Users at the Redis port, and what its clients share.

use zmesh::access::{Account, Change, Token, TokenHash};
use zmesh::keys::Role;

use super::{FILE_TOKEN, World, token};

#[track_caller]
fn assert_denied(reply: &str) {
    assert!(reply.starts_with("-NOPERM"), "{reply}");
}

#[test]
fn user_is_the_identity_of_its_token() {
    let world = World::start(&["token-file-redis write file:"]);
    let mut wire = world.dial("redis");
    let app = token("app");
    assert!(wire.command(&format!("AUTH other {app}")).starts_with("-WRONGPASS"));
    assert!(wire.command(&format!("AUTH app {FILE_TOKEN}")).starts_with("-WRONGPASS"));
    assert!(wire.command("ACL WHOAMI").starts_with("-NOAUTH"));
    assert_eq!(wire.command(&format!("AUTH {FILE_TOKEN}")), "+OK");
    assert_eq!([wire.command("ACL WHOAMI"), wire.command("SET file:a 1")], ["default", "+OK"]);
    assert!(wire.command("SET a 1").contains("token-file-redis may not write"));
    assert!(wire.command(&format!("HELLO 2 AUTH app {app}")).contains("zmesh"));
    assert_eq!(wire.command("ACL WHOAMI"), "app");
    assert_denied(&wire.command("SET file:a 2"));
    assert_eq!(wire.command("RESET"), "+RESET");
    assert!(wire.command("ACL WHOAMI").starts_with("-NOAUTH"));
}

#[test]
fn denial_fails_one_command_of_a_pipeline_and_all_of_a_transaction() {
    let world = World::start(&["app read a", "app write a"]);
    let mut wire = world.redis("app");
    wire.send("SET b 1|SET a 1|GET b|GET b|GET a|");
    let replies = [(); 5].map(|()| wire.reply().split(' ').next().unwrap().to_owned());
    assert_eq!(replies, ["-NOPERM", "+OK", "-NOPERM", "-NOPERM", "1"]);
    for denied in ["SET b 2", "PUBLISH news 2"] {
        wire.send(&format!("MULTI|SET a 2|{denied}|EXEC|"));
        let replies = [(); 4].map(|()| wire.reply());
        assert!(replies.concat().contains("-NOPERM") && replies[3].starts_with('-'), "{replies:?}");
        assert_eq!(wire.command("GET a"), "1");
    }
}

#[test]
fn client_sees_and_disturbs_no_other_identity() {
    let world = World::start(&["other subscribe secret", "other read q", "other write q"]);
    let [mut app, mut subscriber, mut blocked] =
        ["app", "other", "other"].map(|it| world.redis(it));
    subscriber.command("SUBSCRIBE secret");
    let id = blocked.command("CLIENT ID");
    blocked.send("BLPOP q 0|");
    world.until("it blocks", || {
        app.command("INFO clients").contains("blocked_clients:1").then_some(())
    });
    let listed = app.command("CLIENT LIST");
    assert!(listed.contains("user=app") && listed.lines().count() == 1, "{listed}");
    assert_eq!(app.command(&format!("CLIENT UNBLOCK {}", &id[1..])), ":0");
    assert_eq!(app.command("PUBSUB CHANNELS"), "");
    assert_eq!(world.redis("other").command("PUBSUB CHANNELS"), "secret");
    for command in ["CONFIG RESETSTAT", "SCRIPT FLUSH", "SCRIPT KILL", "FLUSHALL", "PSUBSCRIBE *"] {
        assert_denied(&app.command(command));
    }
}

#[test]
fn shard_channels_and_scripts_need_the_rights_of_the_plain_channel() {
    let world = World::start(&["app subscribe a.>", "app publish a.own"]);
    let mut app = world.redis("app");
    let mut subscriber = world.redis("app");
    assert_denied(&subscriber.command("SSUBSCRIBE b"));
    assert_eq!(subscriber.command("SSUBSCRIBE a.own"), "ssubscribe a.own :1");
    subscriber.command("PSUBSCRIBE a.*");
    assert_denied(&app.command("SPUBLISH a.other 1"));
    app.command(r#"EVAL "redis.call('publish', 'a.other', '1')" 0"#);
    assert_eq!(app.command("SPUBLISH a.own 2"), ":1");
    assert_eq!(subscriber.reply(), "smessage a.own 2");
}

#[test]
fn sentinel_events_need_no_right_but_show_no_messages() {
    let world = World::start(&["app subscribe a.>", "other publish >"]);
    let mut subscriber = world.redis("app");
    assert_eq!(subscriber.command("SUBSCRIBE +switch-master"), "subscribe +switch-master :1");
    assert_eq!(subscriber.command("PSUBSCRIBE [-+]sdown"), "psubscribe [-+]sdown :2");
    assert_denied(&subscriber.command("PSUBSCRIBE s*"));
    subscriber.command("SUBSCRIBE a.last");
    let mut other = world.redis("other");
    for channel in ["+switch-master", "+sdown", "a.last"] {
        other.command(&format!("PUBLISH {channel} forged"));
    }
    assert_eq!(subscriber.reply(), "message a.last forged");
}

#[test]
fn notifications_need_only_the_right_to_read_their_key() {
    let world = World::start(&["app read own", "other publish >"]);
    let mut account = Account::new(Role::Admin);
    account.tokens.insert(TokenHash::of(token("root").as_bytes()), Token::new(None));
    world.change([Change::AddIdentity("root".parse().unwrap(), account)]);
    let mut root = world.redis("root");
    let mut app = world.redis("app");
    assert_denied(&app.command("CONFIG SET notify-keyspace-events KA"));
    assert_eq!(root.command("CONFIG SET notify-keyspace-events KA"), "+OK");
    assert_denied(&world.redis("other").command("PSUBSCRIBE __keyspace@0__:*"));
    app.command("PSUBSCRIBE __keyspace@0__:*");
    for command in ["PUBLISH __keyspace@0__:message 1", "SET secret 1", "SET own 1"] {
        root.command(command);
    }
    assert_eq!(app.reply(), "pmessage __keyspace@0__:* __keyspace@0__:own set");
}

#[test]
fn waiting_clients_end_with_their_right_or_their_token() {
    let world = World::start(&["app subscribe news", "app read q", "app write q"]);
    let [mut subscriber, mut blocked, mut idle] = [(); 3].map(|()| world.redis("app"));
    subscriber.command("SUBSCRIBE news");
    blocked.send("BLPOP q 0|");
    world.until("it blocks", || {
        idle.command("INFO clients").contains("blocked_clients:1").then_some(())
    });
    world.withdraw("app subscribe news");
    assert_denied(&subscriber.rest());
    assert!(idle.command("INFO clients").contains("blocked_clients:1"));
    world.withdraw("app write q");
    assert_denied(&blocked.reply());
    world.revoke_token("app");
    assert!(idle.rest().starts_with("-NOAUTH"));
}

/// Such a reply passes through the spool, which keeps the contents of each identity apart.
#[test]
fn restricted_user_gets_a_reply_that_is_larger_than_a_message() {
    let world = World::start(&["app write app:", "app read app:"]);
    let mut wire = world.redis("app");
    assert_eq!(wire.command("SETRANGE app:a 4999999 x"), ":5000000");
    let reply = wire.command("MGET app:a app:a");
    assert!(reply.len() > 10_000_000, "{reply:.200}");
}
