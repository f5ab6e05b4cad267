//! The keys of a local cluster whose links are encrypted.

use std::path::Path;

use zmesh::NodeId;
use zmesh::config::KEY_FILES;
use zmesh::keys::{
    Allowed, KeyFileError, KeyPair, PublicKey, Role, put_in_allow_list, write_key_pair,
};

use super::{LocalError, LocalNode};

/// Generates a key for each node in its directory under `dir`, and adds the key to its address.
/// Each node admits the others, and `admin` as an administrator.
pub(super) fn generate(
    dir: &Path,
    nodes: &mut [LocalNode],
    admin: PublicKey,
) -> Result<(), LocalError> {
    let [key_file, allow_list] = KEY_FILES;
    let allowed = |node, role| Allowed { node, role, until: None };
    let mut entries = vec![(admin, allowed(NodeId::new("operator")?, Role::Admin))];
    for node in nodes.iter_mut() {
        let pair = KeyPair::generate().map_err(KeyFileError::New)?;
        write_key_pair(&dir.join(node.id.as_str()).join(key_file), &pair)?;
        node.address = node.address.clone().with_key(Some(pair.public()));
        entries.push((pair.public(), allowed(node.id.clone(), Role::Peer)));
    }
    for node in nodes {
        put_in_allow_list(&dir.join(node.id.as_str()).join(allow_list), &entries)?;
    }
    Ok(())
}
