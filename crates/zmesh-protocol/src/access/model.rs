//! Runs random sequences of administrative commands, restarts and restores against the store's policy,
//! and compares what the nodes would accept with what an operator would expect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use zmesh_base::NodeId;
use zmesh_transport::keys::{PublicKey, Role};

use super::amendment::{Amendment, LedgerStep};
use super::ledger::{StoredPolicy, millis};
use super::lockout::LeaderView;
use super::sessions::SessionPatch;
use super::{Account, Change, JoinToken, Policy, Redemption, Token, TokenHash};

const MEMBERS: [&str; 3] = ["a", "b", "c"];
const NAMES: [&str; 7] = ["a", "b", "c", "operator", "oncall", "orders", "reports"];
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum CredentialKind {
    Bearer,
    JoinToken,
    Key,
    Session,
}

/// A credential, and what the operator knows about it.
#[derive(Clone, Debug)]
struct ModelCredential {
    key: PublicKey,
    kind: CredentialKind,
    owner: NodeId,
    /// The join token that has admitted it.
    token: Option<PublicKey>,
    /// From when on it must not work.
    revoked_at: Option<SystemTime>,
    /// Whether a command about its owner, or a status, has said that it may stop working.
    is_announced: bool,
}

struct PolicyModel {
    rng: fastrand::Rng,
    now: SystemTime,
    stored: StoredPolicy,
    view: LeaderView,
    issued: Vec<ModelCredential>,
    /// Policy files and backups.
    saved: Vec<StoredPolicy>,
    /// Whether the store has the semantics of the releases.
    is_released: bool,
    counts: BTreeMap<&'static str, usize>,
}

fn key(number: usize) -> PublicKey {
    PublicKey::from_bytes(&[&(number as u64 + 2).to_le_bytes()[..], &[9; 24]].concat()).unwrap()
}

fn hash(key: PublicKey) -> TokenHash {
    key.to_string().parse().unwrap()
}

impl PolicyModel {
    fn new(seed: u64, is_released: bool) -> Self {
        let (stored, view, issued, saved, counts) = Default::default();
        let rng = fastrand::Rng::with_seed(seed);
        let now = UNIX_EPOCH + 1_000 * HOUR;
        let mut model = Self { rng, now, stored, view, issued, saved, is_released, counts };
        model.view.groups.push(MEMBERS.map(|name| name.parse().unwrap()).into());
        for (name, role) in
            MEMBERS.map(|name| (name, Role::Peer)).into_iter().chain([("operator", Role::Admin)])
        {
            let name: NodeId = name.parse().unwrap();
            let key = model.next_key();
            assert!(model.run(Vec::new(), vec![Change::Enroll { name: name.clone(), role, key }]));
            model.issue(CredentialKind::Key, &name);
            model.view.running.extend((role == Role::Peer).then_some((name, key)));
        }
        model
    }

    fn next_key(&self) -> PublicKey {
        key(self.issued.len())
    }

    fn issue(&mut self, kind: CredentialKind, owner: &NodeId) {
        let key = self.next_key();
        let owner = owner.clone();
        self.issued.push(ModelCredential {
            key,
            kind,
            owner,
            token: None,
            revoked_at: None,
            is_announced: false,
        });
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Does what the leader does with an unforced command. Returns whether it has taken effect.
    fn run(&mut self, steps: Vec<LedgerStep>, changes: Vec<Change>) -> bool {
        if self.is_released {
            let next = self
                .stored
                .definition
                .changed(&changes, self.now)
                .ok()
                .filter(|_| steps.is_empty());
            return next.map(|next| self.stored.definition = next).is_some();
        }
        let amendment = Amendment { steps, changes, ..Amendment::default() };
        let Ok(next) = self.stored.amended(&amendment, self.now) else { return false };
        if amendment.is_edit() && !self.view.lockouts(&self.stored, &next, self.now).is_empty() {
            self.count("refused lockouts");
            return false;
        }
        if let Some(patch) = SessionPatch::between(&self.stored.definition, &next.definition) {
            patch.apply(&mut self.stored.definition);
            assert_eq!(self.stored.definition, next.definition);
        }
        self.stored = next;
        true
    }

    fn revoke(&mut self, at: SystemTime, is_meant: impl Fn(&ModelCredential) -> bool) {
        for credential in self.issued.iter_mut().filter(|it| is_meant(it)) {
            credential.revoked_at =
                Some(credential.revoked_at.map_or(at, |earlier| earlier.min(at)));
        }
    }

    fn announce(&mut self, is_meant: impl Fn(&ModelCredential) -> bool) {
        self.issued.iter_mut().filter(|it| is_meant(it)).for_each(|it| it.is_announced = true);
    }

    fn add_credential(&mut self, name: &NodeId, earlier: &ModelCredential) {
        let key = self.next_key();
        let until = self.rng.bool().then(|| self.now + self.rng.u32(1..500) * HOUR);
        let known =
            self.stored.definition.identities.get(name).filter(|it| it.role != Role::Revoked);
        let new = Account::new(if ["operator", "oncall"].contains(&name.as_str()) {
            Role::Admin
        } else {
            Role::Client
        });
        let mut account = known.cloned().unwrap_or(new);
        let (kind, owner, change) = match self.rng.u8(..4) {
            0 => (
                CredentialKind::Bearer,
                name.clone(),
                Change::AddToken(name.clone(), hash(key), Token::new(until)),
            ),
            1 => {
                let guest = Some(self::key(1_000 + self.issued.len()));
                let token = JoinToken {
                    name: Some(name.clone()),
                    until,
                    guest,
                    ..JoinToken::new(key, account.role)
                };
                (CredentialKind::JoinToken, name.clone(), Change::AddJoinToken(token))
            }
            2 if earlier.kind == CredentialKind::JoinToken => {
                let role =
                    self.stored.definition.join_tokens.iter().find(|it| it.key == earlier.key);
                let name = earlier.owner.clone();
                let role = role.map_or(Role::Client, |it| it.role);
                let redemption = Redemption {
                    token: earlier.key,
                    name: name.clone(),
                    role,
                    key,
                    temporary: true,
                };
                (CredentialKind::Session, name, Change::Redeem(redemption))
            }
            _ => {
                account.keys.insert(key);
                (CredentialKind::Key, name.clone(), Change::AddIdentity(name.clone(), account))
            }
        };
        let revision = self.stored.definition.revision;
        let has_due = self.stored.ledger.next_retirement().is_some_and(|at| at <= self.now);
        // A peer's identity gets no tokens here.
        if (kind == CredentialKind::Key || !MEMBERS.contains(&owner.as_str()))
            && self.run(Vec::new(), vec![change])
        {
            self.issue(kind, &owner);
            if kind == CredentialKind::Session {
                assert!(self.is_released || has_due || self.stored.definition.revision == revision);
                self.count("sessions");
                self.issued.last_mut().unwrap().token = Some(earlier.key);
                let retiring = self.stored.ledger.retiring.contains_key(&(&earlier.key).into());
                self.issued.last_mut().unwrap().revoked_at =
                    earlier.revoked_at.filter(|_| retiring);
            }
        }
    }

    fn step(&mut self) {
        let name: NodeId = NAMES[self.rng.usize(..NAMES.len())].parse().unwrap();
        let earlier = self.issued[self.rng.usize(..self.issued.len())].clone();
        let now = self.now;
        let saved = self.saved.get(self.rng.usize(..=self.saved.len())).cloned();
        match (self.rng.u8(..20), saved) {
            (0, _) => {
                let change =
                    if self.rng.bool() { Change::RevokeIdentity } else { Change::RemoveIdentity };
                // A key that a rollback has dropped is no longer the identity's.
                let works = self.working();
                if self.run(Vec::new(), vec![change(name.clone())]) {
                    self.revoke(now, |it| {
                        it.owner == name
                            && (it.kind != CredentialKind::Key || works.contains(&it.key))
                    });
                }
            }
            (1, _) => {
                let change = match earlier.kind {
                    CredentialKind::Bearer => {
                        Change::RevokeToken(hash(earlier.key).to_string()[..12].to_owned())
                    }
                    CredentialKind::JoinToken => Change::RevokeJoinToken(earlier.key),
                    CredentialKind::Key | CredentialKind::Session => Change::RevokeKey(earlier.key),
                };
                if self.run(Vec::new(), vec![change]) {
                    self.revoke(now, |it| it.key == earlier.key || it.token == Some(earlier.key));
                }
            }
            (2, _) if !MEMBERS.contains(&name.as_str()) => {
                let at = now + self.rng.u32(..3) * HOUR;
                let works = self.working();
                let overlap = millis(at) - millis(now);
                if self.run(
                    vec![LedgerStep::Retire { name: name.clone(), overlap, joins: false }],
                    Vec::new(),
                ) {
                    self.count("rotations");
                    self.revoke(at, |it| it.owner == name && works.contains(&it.key));
                    self.announce(|it| it.owner == name);
                }
            }
            (3, _) => self.saved.push(self.stored.clone()),
            (4, Some(StoredPolicy { definition, .. })) => {
                // The operator has asked to drop what the old policy lacks.
                if self.run(Vec::new(), vec![Change::Replace(definition)]) {
                    self.count("rollbacks");
                    self.announce(|_| true);
                }
            }
            (5, Some(backup)) => {
                let StoredPolicy { definition, ledger } = backup.portable();
                let merged = Change::Replace(self.stored.definition.with_backup(&definition));
                let inherited = (!self.is_released).then(|| LedgerStep::Inherit(Box::new(ledger)));
                if self.run(inherited.into_iter().collect(), vec![merged]) {
                    self.count("merges");
                }
            }
            (6, _) => {
                self.stored =
                    serde_json::from_slice(&serde_json::to_vec(&self.stored).unwrap()).unwrap()
            }
            (7, _)
                if self.view.running.len() == MEMBERS.len() && self.quorum() == MEMBERS.len() =>
            {
                self.view.running.remove(&name);
            }
            (8 | 9, _) => self.wait(),
            _ => self.add_credential(&name, &earlier),
        }
    }

    /// Lets some days pass. The operator reads the status first, and the leader ends overlaps.
    fn wait(&mut self) {
        let warnings = Policy::new(self.stored.definition.clone(), self.now).expiring(self.now);
        self.announce(|it| {
            warnings.iter().any(|warning| warning.id.as_deref() == Some(&it.key.to_string()[..12]))
        });
        self.now += self.rng.u32(..7 * 24) * HOUR;
        self.run(vec![LedgerStep::EndSessions(BTreeSet::new())], Vec::new());
    }

    /// The credentials that a node accepts.
    fn working(&self) -> BTreeSet<PublicKey> {
        let policy = Policy::new(self.stored.definition.clone(), self.now);
        let guests = BTreeSet::from_iter(policy.guests().map(|(key, _)| key));
        let works = |it: &&ModelCredential| match it.kind {
            CredentialKind::Bearer => policy.identify_hash(&hash(it.key)).is_some(),
            CredentialKind::JoinToken => policy
                .join_tokens()
                .any(|token| token.key == it.key && guests.contains(&token.guest.unwrap())),
            CredentialKind::Key | CredentialKind::Session => {
                policy.identify_key(&it.key).is_some_and(|it| it.role() != Role::Revoked)
            }
        };
        self.issued.iter().filter(works).map(|it| it.key).collect()
    }

    fn quorum(&self) -> usize {
        let working = self.working();
        self.view.running.values().filter(|key| working.contains(key)).count()
    }

    /// Returns the first broken invariant, and the step that has broken it.
    fn fault(&mut self, steps: usize) -> Option<(&'static str, String)> {
        (0..steps).find_map(|_| {
            let before = self.working();
            let stored = self.stored.clone();
            self.step();
            let (fault, credential) = self.broken_invariant(&before)?;
            let [stored, next] = [&stored, &self.stored].map(|it| serde_json::json!(it));
            Some((fault, format!("{credential:?}\nbefore: {stored}\nafter: {next}")))
        })
    }

    fn broken_invariant(
        &self,
        before: &BTreeSet<PublicKey>,
    ) -> Option<(&'static str, Option<&ModelCredential>)> {
        let after = self.working();
        for it in &self.issued {
            let is_revoked = it.revoked_at.is_some_and(|at| at <= self.now);
            if is_revoked && after.contains(&it.key) {
                return Some(("a revoked credential works", Some(it)));
            }
            let has_stopped = before.contains(&it.key) && !after.contains(&it.key);
            if has_stopped && !is_revoked && !it.is_announced {
                return Some(("a credential has stopped working without a warning", Some(it)));
            }
        }
        let policy = Policy::new(self.stored.definition.clone(), self.now);
        let has_admin =
            policy.keys().chain(policy.guests()).any(|(_, it)| it.role() == Role::Admin);
        (self.quorum() < 2 || !has_admin).then_some(("the cluster is locked out", None))
    }
}

#[test]
fn revocations_are_final_and_nothing_stops_working_unannounced() {
    let mut counts = BTreeMap::<_, usize>::new();
    for seed in 0..zmesh_base::tier::scale(40, 500) {
        let mut model = PolicyModel::new(seed, false);
        if let Some((fault, step)) = model.fault(150) {
            panic!("seed {seed}: {fault}: {step}");
        }
        model.counts.iter().for_each(|(what, count)| *counts.entry(*what).or_default() += count);
    }
    assert!(counts.len() == 5 && counts.values().all(|count| *count > 20), "{counts:?}");
}

#[test]
fn faults_of_the_releases_are_found() {
    let faults = BTreeSet::from_iter(
        (0..60).filter_map(|seed| Some(PolicyModel::new(seed, true).fault(150)?.0)),
    );
    assert!(
        faults.contains("a revoked credential works")
            && faults.contains("the cluster is locked out")
    );
}

/// Each service has ten replicas, which are replaced in every release.
#[test]
fn starts_of_programs_leave_the_state_as_large_as_it_was() {
    let mut model = PolicyModel::new(0, false);
    let services = zmesh_base::tier::scale(20_usize, 500);
    let name = |service: usize| NodeId::new(&format!("service-{service}")).unwrap();
    let token = |service| JoinToken {
        name: Some(name(service)),
        ..JoinToken::new(key(100 + service), Role::Client)
    };
    assert!(
        model.run(Vec::new(), (0..services).map(|it| Change::AddJoinToken(token(it))).collect())
    );
    let revision = model.stored.definition.revision;
    let mut sizes = BTreeSet::new();
    let mut running = BTreeSet::new();
    for release in 1..=30 {
        let starts = (0..10 * services).map(|at| {
            let key = key(release * 10_000 + at);
            let service = at % services;
            Redemption {
                token: token(service).key,
                name: name(service),
                role: Role::Client,
                key,
                temporary: true,
            }
        });
        let starts = Vec::from_iter(starts);
        let stopped = std::mem::replace(&mut running, starts.iter().map(|it| it.key).collect());
        assert!(model.run(Vec::new(), starts.into_iter().map(Change::Redeem).collect()));
        assert!(model.run(vec![LedgerStep::EndSessions(stopped)], Vec::new()));
        model.stored.ledger.session_changes = 0;
        sizes.insert(serde_json::to_vec(&model.stored).unwrap().len());
    }
    assert_eq!((sizes.len(), model.stored.definition.revision), (1, revision));
}
