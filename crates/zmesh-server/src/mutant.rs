//! Deliberate bugs in the outbox, which tests of whole clusters switch on to prove that they detect
//! them. Without the feature `__mutants`, they do not exist.

pub use zmesh_log::mutant::log_appends_duplicates;
pub use zmesh_store::mutant::store_forgets_processed;

zmesh_base::mutant! {
    /// The relay removes records from the outbox before the log has confirmed the append.
    shared mod relay_trims_unconfirmed
}
