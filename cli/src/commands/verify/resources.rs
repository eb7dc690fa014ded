//! Creates and deletes the topics and consumer groups of one run. Their names contain a random ID.

use std::time::Duration;

use raftmq_client::{Admin, AdminError};
use raftmq_history::Action;
use raftmq_proto::{raftmq as wire, rpc};
use raftmq_workload::{Placed, Recorder, Workload};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::exit::Failure;

/// The time for which a request is repeated. It covers a failover.
const RETRY_TIME: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of delivery attempts, which is too high for any fault to create a dead letter.
const MAX_ATTEMPTS: u32 = 1000;

/// The topics and consumer groups that this run may have created.
pub struct Resources {
    admin: Admin,
    topics: Vec<String>,
    groups: Vec<String>,
}

impl Resources {
    pub fn new(admin: Admin) -> Self {
        Self { admin, topics: Vec::new(), groups: Vec::new() }
    }

    pub(super) async fn create(
        &mut self,
        workloads: &[Placed],
        recorder: &Recorder,
    ) -> Result<(), Failure> {
        for request in workloads.iter().flat_map(Workload::topic_requests) {
            let result =
                retry(Code::AlreadyExists, || self.admin.call(request.clone(), rpc::CREATE_TOPIC))
                    .await;
            track(&mut self.topics, &request.name, result)?;
        }
        for mut request in workloads.iter().flat_map(Workload::group_requests) {
            let settings = request.settings_mut();
            settings.max_attempts = Some(MAX_ATTEMPTS);
            let fifo = settings.fifo();
            let result =
                retry(Code::AlreadyExists, || self.admin.call(request.clone(), rpc::CREATE_GROUP))
                    .await;
            track(&mut self.groups, &request.name, result)?;
            recorder.observe(
                Action::Group { group: request.name, max_attempts: MAX_ATTEMPTS, fifo },
                None,
            );
        }
        Ok(())
    }

    /// Deletes everything. The error lists the commands that delete the remainder.
    pub(super) async fn delete(mut self) -> Result<(), Failure> {
        let Err(error) = self.try_delete().await else { return Ok(()) };
        let groups =
            self.groups.iter().map(|name| format!("  raftmq group delete {name} --execute"));
        let topics =
            self.topics.iter().map(|name| format!("  raftmq topic delete {name} --execute"));
        let failure = Failure::from(error).about("failed to delete the topics of the run");
        Err(failure
            .details(topics.chain(groups))
            .hint("run these commands when the cause is fixed"))
    }

    async fn try_delete(&mut self) -> Result<(), AdminError> {
        // The topics go first, because a pull that still waits for one would create its group again.
        while let Some(name) = self.topics.last() {
            let request = wire::DeleteTopicRequest { name: name.clone(), execute: true };
            retry(Code::NotFound, || self.admin.call(request.clone(), rpc::DELETE_TOPIC)).await?;
            self.topics.pop();
        }
        while let Some(name) = self.groups.last() {
            let request = wire::DeleteGroupRequest { name: name.clone(), execute: true };
            retry(Code::NotFound, || self.admin.call(request.clone(), rpc::DELETE_GROUP)).await?;
            self.groups.pop();
        }
        Ok(())
    }
}

/// Adds `name` to `names` unless a broker has rejected its creation.
fn track(
    names: &mut Vec<String>,
    name: &str,
    result: Result<(), AdminError>,
) -> Result<(), Failure> {
    if !matches!(result, Err(AdminError::Rejected { .. })) {
        names.push(name.to_owned());
    }
    result.map_err(|error| Failure::from(error).about(&format!("failed to create {name}")))
}

/// Repeats a request until a broker accepts or rejects it. The code `done` means that an earlier
/// attempt has succeeded.
async fn retry<T, F: Future<Output = Result<T, AdminError>>>(
    done: Code,
    request: impl Fn() -> F,
) -> Result<(), AdminError> {
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        match request().await {
            Err(AdminError::Rejected { code, .. }) if code == done => return Ok(()),
            Err(
                AdminError::Unreachable(_)
                | AdminError::Unavailable(_)
                | AdminError::Unknown { .. },
            ) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}
