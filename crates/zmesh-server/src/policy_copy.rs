//! Shell: Applies the access policy of a dump, or of the source of a mirror.

use zmesh_node::access::{self, Access, Change, Definition, Rejected};

/// How often a restore is repeated because somebody else has changed the policy meanwhile.
const CONFLICTS_MAX: usize = 8;

/// Adds the policy of a dump to that of the cluster, and returns whether it did. A merge leaves a
/// policy with rules or enforcement alone, because the dump would bring back what was withdrawn since.
///
/// Join tokens are omitted: whoever held one for the lost cluster could join the new one.
pub(crate) async fn restore(
    access: &Access,
    mut backup: Definition,
    is_merge: bool,
) -> Result<bool, access::Error> {
    let join_tokens = std::mem::take(&mut backup.join_tokens).len();
    let mut conflicts = 0;
    loop {
        let current = access.read().await?;
        if is_merge && (current.enforced || !current.rules.is_empty()) {
            return Ok(false);
        }
        let changes =
            [Change::Expect(current.revision), Change::Replace(current.with_backup(&backup))];
        match access.change(changes).await {
            Err(access::Error::Rejected(Rejected::Conflict(_))) if conflicts < CONFLICTS_MAX => {
                conflicts += 1;
            }
            Err(error) => return Err(error),
            Ok(_) => {
                if join_tokens > 0 {
                    tracing::warn!(
                        join_tokens,
                        "identities are restored, but join tokens are not: issue new ones with \
                         `zmesh token create`"
                    );
                }
                return Ok(true);
            }
        }
    }
}
