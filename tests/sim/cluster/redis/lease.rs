//! A lease holder, which checks that its leases never end early in simulated real time.
//!
//! Unlike the expiry of a key, this promise has no slack.

use zmesh::ErrorCode;
use zmesh::kv::Kv;
use zmesh_testkit::plan::ms;

use super::history::History;

const KEY: &str = "leased";

/// Holds one lease after another until the history closes.
pub(super) async fn hold_leases(
    kv: Kv,
    history: History,
    mut rng: fastrand::Rng,
) -> Result<(), String> {
    while !history.is_closing() {
        hold(&kv, &history, &mut rng).await?;
        tokio::time::sleep(ms(50)).await;
    }
    Ok(())
}

/// Renews a lease or reads its key shortly before each deadline, until the lease has ended.
async fn hold(kv: &Kv, history: &History, rng: &mut fastrand::Rng) -> Result<(), String> {
    let ttl = rng.u64(400..1_500);
    let mut deadline = history.now_ms() + ttl;
    let Ok(lease) = kv.grant(ms(ttl)).await else { return Ok(()) };
    // A delayed write for an earlier lease must not replace this key.
    let key = format!("{KEY}/{}", lease.id);
    let has_key = kv.set(key.clone(), "").lease(lease.id).await.is_ok();
    while !history.is_closing() {
        let pause = deadline.saturating_sub(history.now_ms() + rng.u64(10..80));
        tokio::time::sleep(ms(if pause == 0 { 100 } else { pause })).await;
        let start = history.now_ms();
        let has_ended = if has_key && (start > deadline || rng.bool()) {
            matches!(kv.get(key.clone()).await, Ok(None))
        } else {
            let renewed = kv.keep_alive(lease.id).await;
            deadline = if renewed.is_ok() { start + ttl } else { deadline };
            renewed.is_err_and(|error| error.code() == ErrorCode::LeaseNotFound)
        };
        let state = if has_ended { "has ended" } else { "may exist" };
        history.trace.line(format_args!("lease {} until {deadline} ms {state}", lease.id));
        if has_ended {
            history.count_expired_lease();
            return match deadline.saturating_sub(history.now_ms()) {
                0 => Ok(()),
                early => Err(format!("lease {} ended at least {early} ms early", lease.id)),
            };
        }
    }
    Ok(())
}
