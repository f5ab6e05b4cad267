//! Shell: Keeps a program with a join token admitted.
//!
//! The program presents its token when it starts, and again whenever it has no link to a member:
//! a temporary key is removed once it has been unused for a while.

use std::time::Duration;

use tokio::time::sleep;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_mesh::internals::*;
use zmesh_protocol::join::Token;

use super::{Applicant, ApplyError, linked_members};
use crate::Node;

/// The timeout of one application.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between applications.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(1_000, 16_000);
/// How long a key that may have been admitted earlier waits for the application before it dials.
const HOLD_MAX: Duration = Duration::from_millis(300);
/// The time in which other members usually learn of an admission.
const SPREAD: Duration = Duration::from_millis(200);

/// Presents `token` for the keys of `node` whenever necessary.
pub(super) async fn stay_admitted(node: &Node, token: &Token, is_temporary: bool) {
    let release = async {
        if !is_temporary {
            sleep(HOLD_MAX).await;
            node.dial_now();
        }
    };
    tokio::join!(release, apply_when_unlinked(node, token, is_temporary));
}

async fn apply_when_unlinked(node: &Node, token: &Token, is_temporary: bool) {
    let Some(keys) = node.keys() else { return };
    let applicant = Applicant { token, keys, peer: None, is_temporary };
    let has_member = || !linked_members(node).is_empty();
    let mut retries = 0_u32;
    let mut may_be_admitted = !is_temporary;
    loop {
        let seeds: Vec<_> = node.unlinked().into_iter().map(|it| it.address).collect();
        let applied = applicant.apply(&seeds, APPLY_TIMEOUT).await;
        node.note_application(matches!(applied, Err(ApplyError::Refused(_))));
        match applied {
            Ok(admission) => {
                tracing::info!(identity = %admission.name, "admitted by the join token");
                may_be_admitted = true;
                node.introduce(&admission.members);
                for _ in 0..3 {
                    node.dial_now();
                    sleep(SPREAD).await;
                }
            }
            Err(error) => {
                // A key from an earlier admission needs no valid token.
                if may_be_admitted {
                    node.dial_now();
                    sleep(BACKOFF.first).await;
                }
                if !has_member() {
                    node.not_admitted(&error.to_string());
                }
            }
        }
        sleep(BACKOFF.delay(retries, fastrand::f64())).await;
        retries = retries.saturating_add(1);
        while has_member() {
            retries = 0;
            sleep(BACKOFF.first).await;
        }
    }
}
