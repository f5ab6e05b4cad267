//! Shell: Reads the positions of a topic's consumer groups.

use bytes::Bytes;
use zmesh_node::log::consumers::table::NextPosition;

use super::{AsPosition, GroupPosition};
use crate::codec::{Encoding, Row};
use crate::log::relayed::Lineage;
use crate::log::table::QueryGroups;
use crate::log::{Error, Topic, request};

/// Returns `None` if the leader runs a release that does not report positions.
pub(crate) async fn positions(
    topic: &Topic,
) -> Result<Option<Vec<(Lineage, GroupPosition)>>, Error> {
    let mut all = Vec::<(Lineage, GroupPosition)>::new();
    loop {
        let after = all.last().map(|(_, position)| position.name.clone()).unwrap_or_default();
        let query = NextPosition { after: after.into() }.request().expect("the row has no check");
        let query = QueryGroups { topic: topic.name_bytes().try_into()?, query }.request()?;
        let answer = topic.client().await?.query(query).await?;
        let decode = |bytes: &Bytes| match NextPosition::response(&QueryGroups::response(bytes)?) {
            Some(position) => AsPosition::decode(position).ok().map(Some),
            None => Some(None),
        };
        match request::decode(answer, decode)? {
            Some(Some(position)) => all.push(position),
            Some(None) => return Ok(Some(all)),
            None => return Ok(None),
        }
    }
}
