//! Calls by subject.

use super::*;

#[tokio::test]
async fn call_needs_no_recipient() {
    let served = serve(None).await;
    let reply = request(&served, "POST", "/v1/calls/math.sum?idempotent=true", &[], b"[1,2]").await;
    let found = (reply.status, reply.json(), reply.header("zmesh-node"));
    assert_eq!(found, (200, json!(3), Some("adder")));
    for (path, status, code, effect) in [
        ("math.sub", 404, "NO_HANDLER", "none"),
        ("never?timeout=200ms", 504, "REQUEST_TIMEOUT", "unknown"),
        ("math.sum?to=adder", 400, "INVALID_PAYLOAD", "none"),
    ] {
        let answer = request(&served, "POST", &format!("/v1/calls/{path}"), &[], b"").await;
        let problem = answer.json();
        let found = (answer.status, &problem["code"], &problem["effect"]);
        assert_eq!(found, (status, &json!(code), &json!(effect)), "{path}: {problem}");
    }
}

#[tokio::test]
async fn stopping_gateway_waits_for_calls_in_flight_and_then_reports_their_effect() {
    let Served { address, gateway, nodes, dir: _dir, host: _host } = serve(None).await;
    let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let slow = move |_: Peer, millis: u64| {
        report.send(()).unwrap();
        async move {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            Ok::<_, HandlerError>(())
        }
    };
    nodes[0].on("slow").concurrent(2).request(slow).unwrap();
    let call = |millis| request_at(address, "POST", "/v1/calls/slow?timeout=30s", &[], millis);
    let stop = async {
        for _ in 0..2 {
            reports.recv().await;
        }
        gateway.stop().await;
    };
    let (served, cut_off, ()) = tokio::join!(call(b"1300"), call(b"60000"), stop);
    assert_eq!((served.status, cut_off.status), (200, 503));
    assert_eq!(cut_off.json()["effect"], "unknown");
}
