//! Publish/subscribe: who may publish, and who gets the messages.

use zmesh::publish::{Loss, SubscribeError, Subscription};

use super::*;

async fn next_subject(subscription: &mut Subscription) -> String {
    bounded(subscription.next()).await.unwrap().unwrap().subject().to_owned()
}

#[tokio::test]
async fn publisher_serves_only_patterns_that_a_rule_covers() {
    let mesh = Mesh::start();
    let hub = &mesh.hub;
    let app = mesh.join("app", "app").await;
    let mut all = app.subscribe("news.>").await.unwrap();
    let mut open = app.subscribe("news.open.*").await.unwrap();
    assert_eq!(hub.publish("news.open.before", &()).await, Ok(2));

    enforce(hub, &["app subscribe news.open.>", "app subscribe *.*"]);
    let _late = app.subscribe("news.secret.plan").await.unwrap();
    let _mailbox = app.subscribe("%port.nats").await.unwrap();
    assert_eq!(hub.publish("news.secret.plan", &()).await, Ok(0));
    assert_eq!(hub.publish("%port.nats", &()).await, Ok(0));
    assert_eq!(hub.publish("news.open.during", &()).await, Ok(1));
    assert_eq!(hub.subscribers().len(), 1);

    enforce(hub, &["app subscribe news.>"]);
    assert_eq!(hub.publish("news.open.after", &()).await, Ok(2));
    for subject in ["news.open.before", "news.open.during", "news.open.after"] {
        assert_eq!(next_subject(&mut open).await, subject);
    }
    for subject in ["news.open.before", "news.open.after"] {
        assert_eq!(next_subject(&mut all).await, subject);
    }
}

#[tokio::test]
async fn no_client_takes_the_share_of_a_queue_group() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    let mole = mesh.join("mole", "mole").await;
    enforce(&mesh.hub, &["app subscribe jobs"]);
    let mut member = app.subscribe("jobs").group("workers").await.unwrap();
    let _posing = mole.subscribe("jobs").group("workers").await.unwrap();
    for _ in 0..4 {
        assert_eq!(mesh.hub.publish("jobs", &()).await, Ok(1));
        assert_eq!(next_subject(&mut member).await, "jobs");
    }
}

/// The messages share a burst, and those that follow a denied one are neither late nor a loss.
#[tokio::test]
async fn subscriber_drops_what_its_publisher_may_not_send() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    enforce(&mesh.hub, &["app publish news.open"]);
    let mut news = mesh.hub.subscribe("news.*").await.unwrap();
    for subject in ["news.fake", "news.open", "news.fake", "news.open"] {
        app.publish(subject, &()).await.unwrap();
    }
    app.publish("news.fake", &()).header("a", "b").await.unwrap();
    app.publish("news.open", &()).header("a", "b").await.unwrap();
    for _ in 0..3 {
        assert_eq!(next_subject(&mut news).await, "news.open");
    }
}

#[tokio::test]
async fn relay_checks_the_original_publisher() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    let root = mesh.join("root", "root").await;
    enforce(&mesh.hub, &["app publish news.open"]);
    let mut news = root.subscribe("news.*").await.unwrap();
    let error = app.publish("news.fake", &()).via("hub").await.unwrap_err();
    assert_eq!((error.code(), error.effect()), (ErrorCode::Refused, Effect::None), "{error}");
    assert_eq!(app.publish("news.open", &()).via("hub").await, Ok(1));
    assert_eq!(next_subject(&mut news).await, "news.open");
}

#[tokio::test]
async fn own_policy_refuses_immediately_and_ends_subscriptions() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    let mut inbox = mesh.hub.subscribe("news.*").await.unwrap();
    for node in [app.clone(), mesh.hub.on_behalf_of(client("app"))] {
        let enforce = |rules: &[&str]| {
            let mut definition = definition(rules);
            let mut account = Account::new(Role::Client);
            account.keys.insert(app.keys().unwrap().public());
            definition.identities.insert("app".parse().unwrap(), account);
            install(&node, definition);
        };
        enforce(&["app publish news.open", "app subscribe news.open"]);
        let mut open = node.subscribe("news.open").await.unwrap();
        assert!(matches!(node.subscribe("news.*").await, Err(SubscribeError::Denied(_))));
        assert!(matches!(open.add("news.fake").await, Err(SubscribeError::Denied(_))));
        assert_eq!(node.tick("hub", "who.a", &()).unwrap_err().code(), ErrorCode::Refused);
        // The first message begins a burst, which the second must not join.
        node.publish("news.open", &()).await.unwrap();
        let error = node.publish("news.fake", &()).await.unwrap_err();
        assert_eq!((error.code(), error.effect()), (ErrorCode::Refused, Effect::None), "{error}");

        enforce(&[]);
        assert!(matches!(bounded(open.next()).await, Err(Loss::Denied(_))));
        assert_eq!(open.next().await, Ok(None));
    }
    assert_eq!(next_subject(&mut inbox).await, "news.open");
}

#[tokio::test]
async fn publications_beyond_the_rate_quota_are_refused_or_reported_as_lost() {
    let mesh = Mesh::start();
    let app = mesh.join("app", "app").await;
    enforce_rate(&mesh.hub, &["app publish news"]);
    let mut news = mesh.hub.subscribe("news").await.unwrap();
    for _ in 0..100 {
        app.publish("news", &()).await.unwrap();
    }
    assert_eq!(next_subject(&mut news).await, "news");
    let loss = until("a loss is reported", async || bounded(news.next()).await.err()).await;
    assert!(matches!(loss, Loss::Missed { count: 1.., .. }), "{loss}");

    let gateway = mesh.hub.on_behalf_of(client("app"));
    let error = until("it is refused", async || gateway.publish("news", &()).await.err()).await;
    assert_eq!(error.code(), ErrorCode::Busy, "{error}");
}
