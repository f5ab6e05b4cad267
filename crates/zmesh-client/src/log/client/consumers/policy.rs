//! Shell: Creates consumer groups with a policy, and reads their policies.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_base::{erased, internals};
use zmesh_commands::log::Start;
use zmesh_commands::log::consumers::table::{
    CreateGroup, CreateWithPolicy, ListPaused, ListPolicies, Policies,
};
use zmesh_commands::log::consumers::table::{GetJobPolicy, ReportCrash, SetJobPolicy};
use zmesh_commands::log::consumers::{GroupOptions, GroupPolicy, PolicyStatus, Refusal};
use zmesh_commands::log::consumers::{JobPolicy, Settlement};
use zmesh_commands::log::table::QueryGroups;
use zmesh_protocol::codec::Row;

use super::error::GroupError;
use super::group::Group;
use crate::log::normalized::Normalized;
use crate::log::{Error, Topic, request};

impl Group {
    /// Like [`create`](Self::create), with a retry backoff or ordering by key.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`Refusal::Differs`] if the consumer group exists with different options or
    /// a different policy.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    #[erased]
    pub async fn create_with(
        &self,
        start: Start,
        options: GroupOptions,
        policy: GroupPolicy,
    ) -> Result<(), GroupError> {
        let group = self.name().to_owned();
        let options = options.normalized();
        if policy == GroupPolicy::default() {
            return self.command(CreateGroup { group, start, options }).await;
        }
        // The encoding would hide fractions of a millisecond.
        policy.check()?;
        self.command(CreateWithPolicy { group, start, options, policy }).await
    }

    /// Returns the policy of the consumer group, and what its dead letters block.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn policy_status(&self) -> Result<PolicyStatus, GroupError> {
        let mut policies = self.topic().policies().await?;
        let mut status = policies.remove(self.name()).ok_or(Refusal::NoGroup)?;
        let paused = self.topic().query_groups(ListPaused {}).await?;
        status.is_paused = paused.iter().any(|name| name == self.name());
        Ok(status)
    }
}

#[internals]
impl Topic {
    /// The policies of all consumer groups.
    #[internal]
    pub(crate) async fn policies(&self) -> Result<Policies, Error> {
        let query = self.wrap_query(&ListPolicies {})?;
        let answer = self.client().await?.query(query).await?;
        let decode = |bytes: &Bytes| ListPolicies::response(&QueryGroups::response(bytes)?);
        Ok(Policies::from_iter(request::decode(answer, decode)?))
    }
}

#[internals]
impl Group {
    /// The job policy, and up to `max` deaths that are yet to be announced. Below feature level 8,
    /// it is the default.
    #[internal]
    pub(crate) async fn job_policy(
        &self,
        max: u32,
    ) -> Result<(JobPolicy, Vec<Settlement>), GroupError> {
        if !Feature::JobPipelines.is_enabled_at(self.topic().client().await?.agreed_level()) {
            return Ok(Default::default());
        }
        self.topic().query_groups(GetJobPolicy { group: self.name().to_owned(), max }).await
    }

    /// Returns the records of a consumer that has crashed, with this error.
    #[internal]
    pub(crate) async fn report_crash(&self, name: String, error: String) -> Result<(), GroupError> {
        self.command(ReportCrash { group: self.name().to_owned(), name, error }).await
    }

    /// Replaces the job policy, and adds to the deaths that are yet to be announced.
    #[internal]
    pub(crate) async fn set_job_policy(
        &self,
        policy: JobPolicy,
        deaths: Vec<u64>,
    ) -> Result<(), GroupError> {
        self.command(SetJobPolicy { group: self.name().to_owned(), policy, deaths }).await
    }
}
