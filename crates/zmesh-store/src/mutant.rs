//! A deliberate bug, which tests switch on to prove that they detect it.

zmesh_base::mutant! {
    /// The store forgets that a record was processed once its acknowledgement is relayed.
    shared mod store_forgets_processed
}
