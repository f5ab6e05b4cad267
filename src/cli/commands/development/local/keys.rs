//! The keys of a local cluster whose links are encrypted.

use std::path::Path;

use zmesh::NodeId;
use zmesh::config::KEY_FILES;
use zmesh::keys::{Allowed, KeyFileError, KeyPair, PublicKey, Role};
use zmesh_transport::keys::{put_in_allow_list, write_key_pair};

use super::{LocalError, LocalNode};

/// Generates a key for each node in its directory under `dir`, and adds the key to its address.
/// Each node admits `admin` as an administrator; its peer addresses admit the other nodes.
pub(super) fn generate(
    dir: &Path,
    nodes: &mut [LocalNode],
    admin: PublicKey,
) -> Result<(), LocalError> {
    let [key_file, allow_list] = KEY_FILES;
    let allowed = Allowed { node: NodeId::new("operator")?, role: Role::Admin, until: None };
    let entries = [(admin, allowed)];
    for node in nodes {
        let pair = KeyPair::generate().map_err(KeyFileError::New)?;
        write_key_pair(&dir.join(node.id.as_str()).join(key_file), &pair)?;
        node.address = node.address.clone().with_key(Some(pair.public()));
        put_in_allow_list(&dir.join(node.id.as_str()).join(allow_list), &entries)?;
    }
    Ok(())
}
