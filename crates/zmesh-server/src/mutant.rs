//! Deliberate bugs in the outbox, which tests of whole clusters switch on to prove that they detect
//! them. Without the feature `__mutants`, they do not exist.

zmesh_base::mutant! {
    /// The log appends whatever a relay sends, even if it has appended it before.
    shared mod log_appends_duplicates
}

zmesh_base::mutant! {
    /// The store forgets that a record was processed once its acknowledgement is relayed.
    shared mod store_forgets_processed
}

zmesh_base::mutant! {
    /// The relay removes records from the outbox before the log has confirmed the append.
    shared mod relay_trims_unconfirmed
}
