//! Periodic jobs, results and failures over HTTP, and the metrics of jobs.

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
