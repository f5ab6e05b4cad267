//! Shell: Reads the positions of a topic's consumer groups.

use super::{GroupPosition, POSITION};
use crate::log::command::answer::Answer;
use crate::log::command::query::Query;
use crate::log::relayed::Lineage;
use crate::log::{Error, Topic, decode_answer, unexpected_answer};

/// Returns `None` if the leader runs a release that does not report positions.
pub(crate) async fn positions(
    topic: &Topic,
) -> Result<Option<Vec<(Lineage, GroupPosition)>>, Error> {
    let mut all = Vec::<(Lineage, GroupPosition)>::new();
    loop {
        let after = all.last().map_or("", |(_, position)| &position.name);
        let query = [&[POSITION], after.as_bytes()].concat().into();
        let query = Query::Group { topic: topic.name_bytes(), query }.encode()?;
        let (node, answer) = decode_answer(topic.client().await?.query(query).await?)?;
        let Answer::Group(response) = answer else { return Err(unexpected_answer(node)) };
        let Some(mut input) = response.strip_prefix(&[POSITION]) else { return Ok(None) };
        if input.is_empty() {
            return Ok(Some(all));
        }
        let found =
            Lineage::read(&mut input).and_then(|it| Ok((it, GroupPosition::read(&mut input)?)));
        all.push(found.map_err(|_| unexpected_answer(node))?);
    }
}
