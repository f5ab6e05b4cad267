//! Deliberate bugs in standbys and mirrors, which tests of whole clusters switch on to prove that
//! they detect them. Without the feature `__mutants`, they do not exist.

zmesh_base::mutant! {
    /// A copy of a standby's keys does not know which jobs they contain.
    shared mod standby_forgets_jobs
}

zmesh_base::mutant! {
    /// A mirror of a topic copies records and acknowledgements without waiting for the keys.
    shared mod topic_runs_ahead_of_keys
}

zmesh_base::mutant! {
    /// A standby drops the records that its keys have emitted and its topics lack.
    shared mod standby_drops_outbox
}
