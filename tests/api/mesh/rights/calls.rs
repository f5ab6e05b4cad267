//! Requests, ticks and calls: who may send them, and who may get them.

use zmesh::call::{Answer, Format, OfferOptions, Sender};

use super::*;

#[tokio::test]
async fn receiver_checks_the_owner_of_the_key_on_existing_links() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app-1").await;
    let root = mesh.join("root", "root").await;
    let mole = mesh.join("mole", "till-1").await;
    assert_eq!(ask(&mole, "hub", "who.a").await.unwrap(), "mole");

    enforce(&mesh.hub, &["app call who.a", "till-* call >"]);
    assert_eq!(ask(&app, "hub", "who.a").await.unwrap(), "app");
    assert_eq!(ask(&root, "hub", "who.b").await.unwrap(), "root");
    assert_denied(ask(&app, "hub", "who.b").await, r#"app may not call "who.b""#);
    assert_denied(ask(&app, "hub", "unserved").await, "app may not call");
    assert_denied(ask(&mole, "hub", "who.a").await, "mole may not call");
    assert_denied(mole.call::<_, String>("who.a", &()).await, "mole may not call");
    assert_denied(mole.request_raw("hub", "who.a", vec![0; 1 << 19]).await, "mole may not call");
    assert!(zmesh_node::status::ask(&mole, mesh.hub.id(), DEADLINE).await.is_ok());

    enforce(&mesh.hub, &[]);
    assert_denied(ask(&app, "hub", "who.a").await, "app may not call");
}

#[tokio::test]
async fn allowed_message_does_not_admit_one_that_differs_in_anything() {
    let mesh = Mesh::start();
    let hub = &mesh.hub;
    let app = mesh.join("app", "app").await;
    let mole = mesh.join("mole", "mole").await;
    enforce(hub, &["app call who.a", "app serve note"]);
    ask(&app, "hub", "who.a").await.unwrap();
    assert_denied(ask(&mole, "hub", "who.a").await, "mole may not call");
    assert_denied(ask(&app, "hub", "who.b").await, "app may not call");
    hub.tick("app", "note", &()).unwrap();
    assert!(hub.tick("mole", "note", &()).is_err() && hub.tick("app", "other", &()).is_err());
    assert!(hub.on_behalf_of(client("mole")).tick("app", "note", &()).is_err());

    enforce(hub, &[]);
    assert_denied(ask(&app, "hub", "who.a").await, "app may not call");
    assert!(hub.tick("app", "note", &()).is_err());
}

#[tokio::test]
async fn denied_ticks_reach_no_handler() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    let (sender, mut received) = mpsc::unbounded_channel();
    let handler = move |from: Peer, (): ()| {
        sender.send(from.subject().to_owned()).unwrap();
        async {}
    };
    mesh.hub.on_tick("note.*", handler).unwrap();
    enforce(&mesh.hub, &["app call note.open"]);
    app.tick("hub", "note.secret", &()).unwrap();
    app.tick_wait("hub", "note.secret", &()).await.unwrap();
    app.tick_wait("hub", "note.open", &()).await.unwrap();
    assert_eq!(bounded(received.recv()).await.unwrap(), "note.open");
}

#[tokio::test]
async fn no_client_gets_messages_by_claiming_a_subject_a_label_or_a_name() {
    let mesh = Mesh::start();
    let hub = &mesh.hub;
    let mole = mesh.join("mole", "billing").await;
    let reply =
        |name: &'static str| move |_: Peer, (): ()| async move { Ok::<_, HandlerError>(name) };
    mole.serve("pay.card", reply("mole")).unwrap();
    assert_eq!(hub.call::<_, String>("pay.card", &()).await.unwrap(), "mole");

    enforce(hub, &["app serve pay.>", "billing serve pay.>"]);
    let workers = Filter::label("role", "worker");
    let denial = r#"mole may not serve "pay.card""#;
    assert_denied(hub.call::<_, String>("pay.card", &()).await, denial);
    assert_denied(ask(hub, "billing", "pay.card").await, denial);
    assert_denied(hub.request_any::<_, String>(&workers, "pay.card", &()).await, denial);
    assert_eq!(hub.tick("billing", "pay.card", &()).unwrap_err().code(), ErrorCode::Refused);
    assert_eq!(hub.tick_all(&workers, "pay.card", &()).unwrap_err().code(), ErrorCode::Refused);
    let waited = hub.tick_wait("billing", "pay.card", &()).await;
    assert_eq!(waited.unwrap_err().code(), ErrorCode::Refused);

    // The pattern of the real service is less specific, and its name sorts later.
    let app = mesh.join("app", "shop").await;
    app.serve("pay.*", reply("app")).unwrap();
    until("the service is known", async || hub.is_served("pay.cash", None).then_some(())).await;
    for _ in 0..4 {
        assert_eq!(hub.call::<_, String>("pay.card", &()).await.unwrap(), "app");
        assert_eq!(hub.request_any::<_, String>(&workers, "pay.card", &()).await.unwrap(), "app");
    }
    assert_eq!(hub.tick_all(&workers, "pay.card", &()), Ok(1));
}

#[tokio::test]
async fn acting_for_another_identity_never_adds_a_right() {
    let mesh = Mesh::start();
    let mole = mesh.join("mole", "mole").await;
    let root = mesh.join("root", "root").await;
    enforce(&mesh.hub, &["app call who.app", "mole call who.mole", "* call who.all"]);
    for gateway in [&root, &mesh.hub] {
        let app = gateway.on_behalf_of(client("app"));
        assert_eq!(ask(&app, "hub", "who.app").await.unwrap(), "app");
        assert_denied(ask(&app, "hub", "who.mole").await, "app may not call");
        assert_denied(app.call::<_, String>("who.mole", &()).await, "app may not call");
        let forged = app.request::<_, String>("hub", "who.all", &());
        assert_eq!(forged.header("zmesh-on-behalf-of", "root:admin").await.unwrap(), "app");
    }
    let forged = root.request::<_, String>("hub", "who.all", &());
    assert_eq!(forged.header("zmesh-on-behalf-of", "app:client").await.unwrap(), "root");

    for claimed in [client("app"), "root:admin".parse().unwrap()] {
        let posing = mole.on_behalf_of(claimed);
        assert_denied(ask(&posing, "hub", "who.app").await, "may not call");
        assert_denied(ask(&posing, "hub", "who.mole").await, "may not call");
        assert_eq!(ask(&posing, "hub", "who.all").await.unwrap(), "mole");
    }
}

#[tokio::test]
async fn offer_on_behalf_of_a_client_needs_its_right_for_every_call() {
    let mesh = Mesh::start();
    let root = mesh.join("root", "root").await;
    enforce(&mesh.hub, &["app serve echo.*", "app call echo.*"]);
    let app = mesh.hub.on_behalf_of(client("app"));
    let echo = |call: Call| async move { Ok(Answer::new(call.format, call.payload)) };
    let wide = app.offer("echo.>", OfferOptions::new(), echo);
    assert!(matches!(wide, Err(RegisterError::Denied(_))));
    let _offer = app.offer("echo.*", OfferOptions::new(), echo).unwrap();
    assert!(root.call_raw("echo.a", Format::Raw, "x").await.is_ok());
    let mole = root.on_behalf_of(client("mole"));
    assert_denied(mole.call_raw("echo.a", Format::Raw, "x").await, "mole may not call");

    enforce(&mesh.hub, &[]);
    for caller in [&root, &mesh.hub] {
        let error = caller.call_raw("echo.a", Format::Raw, "x").await.unwrap_err();
        assert_eq!(error.code(), ErrorCode::NoHandler, "{error}");
    }
}

#[tokio::test]
async fn stream_ends_when_either_side_loses_its_right() {
    async fn count(_: Peer, (): (), replies: Sender<u32>) -> Result<(), HandlerError> {
        loop {
            replies.send(&1).await?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    mesh.hub.serve_stream("count.hub", count).unwrap();
    app.serve_stream("count.app", count).unwrap();
    for (caller, subject, verb) in [(&app, "count.hub", "call"), (&mesh.hub, "count.app", "serve")]
    {
        enforce(&mesh.hub, &[&format!("app {verb} {subject}")]);
        let mut replies = caller.call::<_, u32>(subject, &()).stream().await.unwrap();
        assert_eq!(replies.next().await, Ok(Some(1)));
        enforce(&mesh.hub, &[]);
        let error = until("the stream ends", async || replies.next().await.err()).await;
        assert!(error.to_string().contains(&format!("app may not {verb}")), "{error}");
    }
}

#[tokio::test]
async fn requests_beyond_the_rate_quota_are_busy() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    enforce_rate(&mesh.hub, &["app call >"]);
    assert!(ask(&app, "hub", "who.a").await.is_ok());
    let error = until("the quota is used up", async || ask(&app, "hub", "who.a").await.err()).await;
    assert_eq!((error.code(), error.effect()), (ErrorCode::Busy, Effect::None), "{error}");
}
