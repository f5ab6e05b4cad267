//! Periodic jobs, results and failures over HTTP, and the metrics of jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use zmesh::jobs::Jobs;

use super::{Served, get, request, serve};

async fn call(served: &Served, method: &str, below: &str, body: &str) -> (u16, Value) {
    let path = format!("/v1/topics/t/{}", below.trim_start_matches("/v1/topics/t/"));
    let response = request(served, method, &path, &[], body.as_bytes()).await;
    (response.status, if response.status == 204 { Value::Null } else { response.json() })
}

#[tokio::test]
async fn periodic_jobs_are_declared_read_and_deleted() {
    let served = serve(None).await;
    let put = async |query| call(&served, "PUT", &format!("periodic/p?{query}"), "7").await;
    for invalid in ["", "every=1h&zone=UTC", "cron=61+*+*+*+*", "cron=0+3+*+*+*&zone=Mars"] {
        assert_eq!(put(invalid).await.0, 400, "{invalid}");
    }
    for changed in [true, false] {
        assert_eq!(put("cron=0+3+*+*+*&zone=Europe/Berlin").await.1["changed"], changed);
    }
    let listed = call(&served, "GET", "periodic", "").await.1;
    assert_eq!(listed["periodic"][0]["timing"]["cron"]["zone"], "Europe/Berlin");
    assert_eq!(call(&served, "GET", "periodic/p", "").await.1["value"], "7");
    for (method, status) in [("DELETE", 204), ("DELETE", 404), ("GET", 404)] {
        assert_eq!(call(&served, method, "periodic/p", "").await.0, status);
    }
}

#[tokio::test]
async fn job_is_postponed_fails_and_gets_its_result_after_a_requeue() {
    let served = serve(None).await;
    let ask = async |method, below: &str| call(&served, method, below, "").await;
    ask("PUT", "groups/g?tries=1").await;
    let job = call(&served, "POST", "jobs", "21").await.1;
    let result = job["result"].as_str().unwrap();
    assert_eq!(ask("GET", result).await, (202, json!({ "state": "pending" })));
    assert!(ask("GET", "groups/g").await.1["oldest_waiting_ms"].is_u64());
    for verdict in ["postpone&after=1ms", "nack&error=no+ink"] {
        let fetched = ask("POST", "groups/g/deliveries?member=ada&wait=30s").await.1;
        assert!(ask("GET", "groups/g").await.1["oldest_running_ms"].is_u64());
        let delivery = fetched["records"][0]["delivery"].as_str().unwrap();
        assert_eq!(ask("POST", &format!("{delivery}?verdict={verdict}")).await.0, 204);
    }
    let failure = ask("GET", "groups/g/dead/0").await.1["failure"].take();
    assert_eq!([&failure["error"], &failure["consumer"]], ["no ink", "ada"]);
    assert_eq!(ask("GET", result).await.1, json!({ "state": "failed", "failure": failure }));

    ask("POST", "groups/g/dead/0").await;
    let worker = Jobs::queue(&served.nodes[0], "t").work(async |_, number: u32| Ok(2 * number));
    let _worker = worker.group("g").start().await.unwrap();
    assert_eq!(ask("GET", &format!("{result}?wait=30s")).await.1["value"], "42");
}

#[tokio::test]
async fn jobs_without_a_consumer_are_counted_unless_paused() {
    let served = serve(None).await;
    call(&served, "POST", "records", "x").await;
    for (method, path, group, jobs) in
        [("PUT", "queue", "", 1), ("PUT", "groups/g", "g", 1), ("POST", "groups/g?paused", "g", 0)]
    {
        call(&served, method, path, "").await;
        let metrics = get(&served, "/metrics").await;
        let line = format!("zmesh_jobs_without_consumer{{topic=\"t\",group=\"{group}\"}} {jobs}\n");
        assert!(String::from_utf8_lossy(&metrics.body).contains(&line), "{line}");
    }
}

#[tokio::test]
async fn queued_job_is_listed_cancelled_and_requeued() {
    let served = serve(None).await;
    let ask = async |method, path: &str, body: &str| {
        let response = request(&served, method, path, &[], body.as_bytes()).await;
        (response.status, if response.status == 204 { Value::Null } else { response.json() })
    };
    let enqueue = async |query: &str| {
        let (status, job) = ask("POST", &format!("/v1/queues/q/jobs{query}"), "[2, 3]").await;
        assert_eq!(status, 201, "{job}");
        job["status"].as_str().unwrap().to_owned()
    };
    let later = enqueue("?deliver_after=1h").await;
    let status = ask("GET", &later, "").await.1;
    assert_eq!([&status["state"], &status["payload"]], [&json!("waiting"), &json!([2, 3])]);
    assert_eq!([ask("POST", &later, "").await.0, ask("DELETE", &later, "").await.0], [409, 204]);
    assert_eq!(ask("GET", &later, "").await.1["state"], "cancelled");

    let job = enqueue("").await;
    let has_failed = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let add = move |job: zmesh::log::groups::Job, (a, b): (u8, u8)| {
        let is_first = !has_failed.swap(true, std::sync::atomic::Ordering::Relaxed);
        async move {
            if is_first {
                job.into_delivery().bury_with("no ink").await?;
            }
            Ok(a + b)
        }
    };
    let _worker = Jobs::queue(&served.nodes[1], "q").work(add).start().await.unwrap();
    assert_eq!(ask("GET", &format!("{job}?wait=30s"), "").await.1["failure"]["error"], "no ink");
    assert_eq!(ask("GET", "/v1/queues", "").await.1["queues"][0]["dead"], 1);
    let dead = ask("GET", "/v1/queues/q/jobs?state=dead", "").await.1;
    assert!(job.ends_with(dead["jobs"][0]["id"].as_str().unwrap()), "{dead}");
    assert_eq!(ask("POST", &job, "").await.0, 204);
    assert_eq!(ask("GET", &format!("{job}?wait=30s"), "").await.1["result"], 5);
    assert_eq!(ask("DELETE", &job, "").await.0, 409);
    for invalid in ["/v1/queues/q/jobs?state=lost", "/v1/queues/q/jobs/%20"] {
        assert_eq!(ask("GET", invalid, "").await.0, 400, "{invalid}");
    }
    let unique = "/v1/queues/idle/jobs?id=a%2Fb";
    let (first, job) = ask("POST", unique, "1").await;
    assert_eq!((first, ask("POST", unique, "2").await), (201, (200, job.clone())));
    let job = job["status"].as_str().unwrap();
    assert_eq!(ask("DELETE", &format!("{job}?stop=true"), "").await.0, 204);
    assert_eq!(ask("GET", job, "").await.1["payload"], 1);
}

/// Follows the links of a search, and returns the ids that it finds.
async fn search(served: &Served, query: &str) -> Vec<String> {
    let mut ids = Vec::new();
    let mut next = Some(format!("/v1/queues/q/jobs?{query}"));
    while let Some(path) = next {
        let page = get(served, &path).await.json();
        let jobs = page["jobs"].as_array().unwrap_or_else(|| panic!("{path}: {page}"));
        ids.extend(jobs.iter().map(|job| job["id"].as_str().unwrap().to_owned()));
        next = page["next"].as_str().map(str::to_owned);
    }
    ids
}

#[tokio::test]
async fn search_finds_each_matching_job_once_at_any_page_size() {
    let served = serve(None).await;
    let jobs = Jobs::queue(&served.nodes[0], "q");
    let mut random = fastrand::Rng::with_seed(7);
    let mut word = || String::from_iter((0..5).map(|_| random.choice(['x', 'y', 'z']).unwrap()));
    let words = Vec::from_iter((0..2_300).map(|_| word()));
    let handles = jobs.enqueue_many(&words).await.unwrap();
    let mut model = Vec::from_iter(handles.iter().map(|job| job.id()).zip(words));
    for number in 0..90 {
        let word = word();
        let job = jobs.enqueue(&word).after(Duration::from_secs(3_600));
        let job = if number % 3 == 0 { job.id(format!("chosen-{number}")) } else { job };
        model.push((job.await.unwrap().id(), word));
    }
    // The queue discards these, so that only the store has them.
    for job in &handles[..20] {
        assert!(job.cancel().await.unwrap());
    }
    for (text, limit) in [("xyz", ""), ("XY", "&limit=333"), ("zzzz", "&limit=7"), ("w", "")] {
        let matching = model.iter().filter(|(_, word)| word.contains(&text.to_lowercase()));
        let mut expected = Vec::from_iter(matching.map(|(id, _)| id.clone()));
        let mut found = search(&served, &format!("search={text}{limit}")).await;
        expected.sort();
        found.sort();
        assert_eq!(found, expected, "{text}");
    }
    for (id, _) in [&model[5], &model[2_000], &model[2_387]] {
        assert_eq!(search(&served, &format!("search={id}")).await, std::slice::from_ref(id));
    }
}

#[tokio::test]
async fn search_sees_through_escapes_and_message_pack() {
    let served = serve(None).await;
    let escaped =
        request(&served, "POST", "/v1/queues/q/jobs", &[], br#"{"to": "Zo\u00eb"}"#).await;
    let jobs = Jobs::queue(&served.nodes[0], "q");
    let packed = jobs.enqueue(&BTreeMap::from([(7, "zoë")])).key("tenant").await.unwrap().id();
    let escaped = escaped.json()["id"].as_str().unwrap().to_owned();
    assert_eq!(search(&served, "search=zo%C3%AB").await, [escaped.clone(), packed.clone()]);
    assert_eq!(search(&served, "search=%22to%22:%22z").await, [escaped]);
    assert_eq!(search(&served, "search=tenant&state=waiting").await, [packed]);
    assert_eq!(search(&served, "search=tenant&state=dead").await, [""; 0]);
    let record = get(&served, "/v1/topics/q/records/1?decode").await.json();
    assert_eq!(record["value"], r#"{"7":"zoë"}"#);
}

#[tokio::test]
async fn repeated_action_of_the_console_gets_its_first_response() {
    let served = serve(None).await;
    let bury = async || {
        let fetched = call(&served, "POST", "groups/g/deliveries?member=ada&wait=30s", "").await.1;
        let delivery = fetched["records"][0]["delivery"].as_str().unwrap();
        call(&served, "POST", &format!("{delivery}?verdict=bury"), "").await;
    };
    let requeue = async |name| {
        let headers = [("console-action", name)];
        request(&served, "POST", "/v1/topics/t/groups/g/dead?offsets=0", &headers, b"").await
    };
    let dead = async || call(&served, "GET", "groups/g", "").await.1["dead"].clone();
    call(&served, "POST", "records", "1").await;
    call(&served, "PUT", "groups/g?from=first", "").await;
    bury().await;
    let first = requeue("a7 0").await.json();
    bury().await;
    assert_eq!((requeue("a7 0").await.json(), dead().await), (first, json!(1)));
    let elsewhere = requeue("b8 0 another-incarnation").await.json();
    assert_eq!((&elsewhere["effect"], dead().await), (&json!("unknown"), json!(1)));
    requeue("a7 1").await;
    assert_eq!(dead().await, 0);
}
