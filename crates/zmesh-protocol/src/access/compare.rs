//! Compares two definitions, and combines that of a backup with that of a new cluster.
//!
//! Pure and deterministic: the store's journal contains the differences.

use std::time::UNIX_EPOCH;

use zmesh_base::NodeId;
use zmesh_transport::keys::Role;

use super::definition::{Account, Definition, JoinToken};
use super::quota::Quota;
use super::revocation::tokens;

impl Definition {
    /// Describes how `next` differs, with one line for each identity, key, rule or quota.
    pub fn differences(&self, next: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.enforced != next.enforced {
            lines.push(format!("enforce {}", if next.enforced { "on" } else { "off" }));
        }
        for (name, account) in &next.identities {
            match self.identities.get(name) {
                Some(before) if before == account => {}
                Some(_) => lines.push(format!("change identity {name}: {}", summary(account))),
                None => lines.push(format!("add identity {name}: {}", summary(account))),
            }
        }
        let removed = self.identities.keys().filter(|name| !next.identities.contains_key(*name));
        lines.extend(removed.map(|name| format!("remove identity {name}")));
        let before = &self.revoked_keys;
        let after = &next.revoked_keys;
        let tokens = tokens(self);
        let revoked = after.difference(before).filter(|key| !tokens.contains_key(key));
        lines.extend(revoked.map(|key| format!("revoke key {key}")));
        lines.extend(before.difference(after).map(|key| format!("forget revoked key {key}")));
        lines.extend(next.rules.difference(&self.rules).map(|rule| format!("grant {rule}")));
        lines.extend(self.rules.difference(&next.rules).map(|rule| format!("withdraw {rule}")));
        let set = next.quotas.iter().filter(|quota| !self.quotas.contains(quota));
        lines.extend(set.map(|quota| format!("set quota of {quota}")));
        let is_gone = |quota: &&Quota| next.quotas.iter().all(|other| other.scope != quota.scope);
        let gone = self.quotas.iter().filter(is_gone);
        lines.extend(gone.map(|quota| format!("remove quota of {}", quota.scope)));
        for token in next.join_tokens.iter().filter(|token| !self.join_tokens.contains(token)) {
            let is_new = self.join_tokens.iter().all(|other| other.key != token.key);
            let verb = if is_new { "add" } else { "change" };
            lines.push(format!("{verb} join token {}: {}", token.key, token.role));
        }
        let keys = self.join_tokens.iter().map(|token| token.key);
        let gone = keys.filter(|key| next.join_tokens.iter().all(|other| other.key != *key));
        lines.extend(gone.map(|key| format!("remove join token {key}")));
        lines
    }

    /// Adds what `backup` has and this definition lacks. Where the two disagree, this one wins, so
    /// that its members and administrators keep their access, and its revocations stay in force.
    /// The result is enforced if either is.
    #[must_use]
    pub fn with_backup(&self, backup: &Self) -> Self {
        let mut next = self.clone();
        next.enforced |= backup.enforced;
        next.rules.extend(backup.rules.iter().cloned());
        next.revoked_keys.extend(backup.revoked_keys.iter().filter(|key| !self.knows(key)));
        let is_new = |quota: &&Quota| self.quotas.iter().all(|other| other.scope != quota.scope);
        next.quotas.extend(backup.quotas.iter().filter(is_new).cloned());
        let tokens = backup.join_tokens.iter().filter(|token| !self.knows(&token.key));
        // A token that an account of its name does not accept, here or there, must not wait for one.
        let was_usable = |token: &&JoinToken| {
            let accounts = [self, backup].map(|it| it.identities.get(&token.program().0));
            accounts.into_iter().flatten().all(|it| it.is_open_to(token.role, UNIX_EPOCH))
        };
        next.join_tokens.extend(tokens.filter(was_usable).cloned());
        // An identity may exist here only as the name on its join token.
        let is_taken = |name: &NodeId, account: &Account| {
            self.join_tokens.iter().any(|it| it.is_for(name) && it.role != account.role)
        };
        for (name, account) in backup.identities.iter().filter(|it| !is_taken(it.0, it.1)) {
            next.identities.entry(name.clone()).or_insert_with(|| {
                let mut account = account.clone();
                account.keys.retain(|key| !self.knows(key));
                account
            });
        }
        next
    }
}

fn summary(account: &Account) -> String {
    match account.role {
        Role::Revoked => "revoked".to_owned(),
        role @ (Role::Admin | Role::Client | Role::Peer) => {
            format!("{role}, keys: {}, tokens: {}", account.keys.len(), account.tokens.len())
        }
    }
}
