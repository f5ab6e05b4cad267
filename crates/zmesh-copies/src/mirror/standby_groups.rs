//! Shell: The Raft groups of a standby.

use bytes::Bytes;
use futures_util::future::try_join_all;
use zmesh_base::erased;
use zmesh_base::feature::LEVEL_FLOOR;
use zmesh_mesh::Mesh;
use zmesh_node::__private::submit_copy;
use zmesh_protocol::replica::copy::{self, CopyCommand, CopyQuery, CopyVerdict, StandbyState};

use crate::codec::{Encoding, Plain, Repeated, Row, Wire};
use crate::error::ErrorCode;
use crate::kv::{self, Kv};
use crate::log::changes::TopicPosition;
use crate::log::table::ListCopies;
use crate::log::{self, Log, group_of};
use crate::mirror::OPERATION_TIMEOUT;
use crate::replica::{Client, ClientError};
use crate::service::Service;

/// A client of each Raft group, the store first.
#[derive(Clone, Debug)]
pub(super) struct StandbyGroups(Vec<Client>);

impl StandbyGroups {
    #[erased]
    pub(super) async fn of(node: &Mesh) -> Result<Self, kv::Error> {
        let client = |it: Service| Client::new(node, it.name()).with_timeout(OPERATION_TIMEOUT);
        let store = client(Service::Store).pinned().await?;
        // The store has answered, so a member is connected, and has announced the number of Raft
        // groups.
        let count = match Log::new(node).with_timeout(OPERATION_TIMEOUT).group_count().await {
            Ok(count) => count,
            Err(log::Error::Client(ClientError::NoReplica)) => 0,
            Err(error) => {
                return Err(ClientError::Refused {
                    code: error.code(),
                    message: error.to_string(),
                }
                .into());
            }
        };
        let logs = Vec::from_iter((0..count).map(Service::Log).map(client));
        let logs = try_join_all(logs.iter().map(Client::pinned)).await?;
        Ok(Self([store].into_iter().chain(logs).collect()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn client(&self, group: usize) -> &Client {
        &self.0[group]
    }

    /// The lowest feature level of the Raft groups. None takes a command below the floor.
    pub(super) fn level(&self) -> u32 {
        self.0.iter().map(Client::agreed_level).min().unwrap_or(0).max(LEVEL_FLOOR)
    }

    /// The index of the client for a topic's Raft group, if the cluster has a log.
    pub(super) fn place_of(&self, topic: &str) -> Option<usize> {
        let count = u16::try_from(self.len() - 1).ok().filter(|count| *count > 0)?;
        Some(usize::from(group_of(topic, count)) + 1)
    }

    #[erased]
    pub(super) async fn submit(
        &self,
        group: usize,
        command: &CopyCommand,
    ) -> Result<CopyVerdict, kv::Error> {
        Ok(submit_copy(&self.0[group], command).await?)
    }

    /// Submits a command to all Raft groups of the log.
    pub(super) async fn submit_to_logs(
        &self,
        command: &CopyCommand,
    ) -> Result<Vec<CopyVerdict>, kv::Error> {
        try_join_all((1..self.len()).map(|group| self.submit(group, command))).await
    }

    pub(super) async fn states(&self) -> Result<Vec<StandbyState>, kv::Error> {
        Ok(try_join_all(self.0.iter().map(read_state)).await?)
    }

    /// How much of each topic the cluster has.
    #[erased]
    pub(super) async fn positions(&self) -> Result<Vec<TopicPosition>, kv::Error> {
        let mut all = Vec::new();
        for client in &self.0[1..] {
            let query = |query| async { client.query(query).await.map(|(_, it)| it.response) };
            all.extend(list_positions(query).await?);
        }
        Ok(all)
    }
}

/// The standby state of a cluster's store. A caller who may not read it gets the default state,
/// which is not a standby.
pub(super) async fn state_of(store: &Kv) -> Result<StandbyState, kv::Error> {
    match read_state(store.client()).await {
        Err(error) if error.code() == ErrorCode::Refused => Ok(StandbyState::default()),
        state => Ok(state?),
    }
}

/// Whether a cluster is a standby.
pub(crate) async fn is_standby(store: &Kv) -> Result<bool, kv::Error> {
    Ok(state_of(store).await?.phase.is_standby())
}

async fn read_state(client: &Client) -> Result<StandbyState, ClientError> {
    Ok(copy::state_of(&client.query(CopyQuery::State {}.to_bytes()).await?.1.response))
}

/// Lists the positions of the topics in one Raft group. `query` sends a query to that Raft group.
pub(super) async fn list_positions<F: Future<Output = Result<Bytes, E>>, E>(
    query: impl Fn(Bytes) -> F,
) -> Result<Vec<TopicPosition>, E> {
    let mut all = Vec::<TopicPosition>::new();
    loop {
        let after = all.last().map(|last| last.topic.clone()).unwrap_or_default();
        let request = ListCopies { after }.request().expect("the row has no check");
        let page = ListCopies::response(&query(request).await?);
        match page.and_then(|page| Repeated::<Plain>::decode(page).ok()) {
            Some(page) if !Vec::is_empty(&page) => all.extend::<Vec<_>>(page),
            Some(_) | None => return Ok(all),
        }
    }
}
