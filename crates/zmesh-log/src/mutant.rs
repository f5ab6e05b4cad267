//! A deliberate bug, which tests switch on to prove that they detect it.

zmesh_base::mutant! {
    /// The log appends whatever a relay sends, even if it has appended it before.
    shared mod log_appends_duplicates
}
