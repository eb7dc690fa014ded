//! Acquires claims for the clients of this node, and renews one lease in each broker group that has any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_env::sync::Mutex;
use raftmq_env::task;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_state::ApplyError;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::Service;
use super::placement::execute_in;
use crate::node::Node;
use crate::node::leases::NODE_TTL;
use crate::node::placement::{BrokerGroupId, is_member};
use crate::remote::Protobuf;
use crate::request::{BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources};

const RENEWAL_INTERVAL: Duration = Duration::from_millis(400);
/// The timeout of one renewal. Even a contested lease survives the loss of one.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of one attempt to obtain a lease or to release a claim.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A request about a lease or one of its claims.
#[derive(Serialize, Deserialize)]
pub(super) enum ClaimRequest {
    Acquire(Box<Protobuf<wire::AcquireClaim>>),
    Release(Protobuf<wire::ReleaseClaim>),
    Renew(u64),
}

impl BrokerRequest for ClaimRequest {
    const NAME: &'static str = "claim";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            match self {
                Self::Acquire(command) => node.acquire_claim(&caller.client_key, &command.0).await,
                Self::Release(command) => node.release_claim(command.0.clone()).await,
                Self::Renew(lease_id) => {
                    let exists = node.renew_lease(*lease_id);
                    // The response of a deposed leader would be wrong either way.
                    node.raft.confirm_leadership().await.map_err(|_| ProposeError::NotLeader)?;
                    if exists { Ok(()) } else { Err(ApplyError::LeaseExpired.into()) }
                }
            }
        })
    }
}

/// The lease of this node in one broker group.
struct Lease {
    node: Node,
    runtime: task::Handle,
    broker_group: BrokerGroupId,
    id: u64,
    next_number: AtomicU64,
    granted: CancellationToken,
    lost: CancellationToken,
}

/// The current leases. Only the task that renews a lease holds it for longer than its claims do.
#[derive(Default)]
struct Leases(Mutex<BTreeMap<BrokerGroupId, std::sync::Weak<Lease>>>);

impl Lease {
    /// Returns the current lease in a broker group, which may not be granted yet.
    fn current(node: &Node, broker_group: BrokerGroupId) -> Arc<Self> {
        let leases = node.extension::<Leases>();
        let mut leases = leases.0.lock();
        let known = leases.entry(broker_group).or_default();
        if let Some(lease) = known.upgrade().filter(|lease| !lease.lost.is_cancelled()) {
            return lease;
        }
        let lease = Arc::new(Self {
            node: node.clone(),
            runtime: task::Handle::current(),
            broker_group,
            id: rand::random(),
            next_number: AtomicU64::new(1),
            granted: CancellationToken::new(),
            lost: CancellationToken::new(),
        });
        *known = Arc::downgrade(&lease);
        task::spawn(node.stop.clone().run_until_cancelled_owned(lease.clone().keep()));
        lease
    }

    async fn call(&self, request: &ClaimRequest) -> Result<(), RequestError> {
        let timeout = if matches!(request, ClaimRequest::Renew(_)) {
            RENEWAL_TIMEOUT
        } else {
            COMMAND_TIMEOUT
        };
        let context = RequestContext::internal(&self.node, timeout);
        execute_in(&self.node, self.broker_group, &context, request).await.map(drop)
    }

    /// Obtains and renews the lease, until it is lost or has no claims.
    async fn keep(mut self: Arc<Self>) {
        let claim = wire::Claim {
            id: Some(wire::ClaimId { lease_id: self.id, number: 0 }),
            ..Default::default()
        };
        let grant = wire::AcquireClaim { claim: Some(claim), ..Default::default() };
        let mut request = ClaimRequest::Acquire(Box::new(Protobuf(grant)));
        let mut renewed_at = Instant::now();
        let is_local = self.broker_group == BrokerGroupId::of(&self.node);
        loop {
            match self.call(&request).await {
                Ok(()) => {
                    self.granted.cancel();
                    request = ClaimRequest::Renew(self.id);
                    renewed_at = Instant::now();
                }
                Err(RequestError::Rejected(ApplyError::LeaseExpired)) => break,
                // The clients of a node that is cut off must move to another node.
                Err(_) if is_local && renewed_at.elapsed() > NODE_TTL => break,
                Err(_) => (),
            }
            sleep(RENEWAL_INTERVAL).await;
            match Arc::try_unwrap(self) {
                Ok(_unused) => return,
                Err(shared) => self = shared,
            }
        }
        tracing::warn!(
            is_local,
            "this node has lost a lease, so the clients that have claims under it must reconnect"
        );
        self.lost.cancel();
    }

    /// Repeats the command until it is applied, or the claim ends anyway.
    async fn release(self: Arc<Self>, command: wire::ReleaseClaim) {
        let request = ClaimRequest::Release(Protobuf(command));
        while !self.lost.is_cancelled() && is_member(&self.node, self.broker_group) {
            if self.call(&request).await.is_ok() || self.node.stop.is_cancelled() {
                return;
            }
            sleep(RENEWAL_INTERVAL).await;
        }
    }
}

/// A claim that this node holds. Dropping it releases it abruptly, in the background.
pub struct ClaimGuard {
    lease: Arc<Lease>,
    release: Option<wire::ReleaseClaim>,
    /// Whether the request for the claim may still be on its way to a leader.
    is_in_doubt: bool,
}

impl ClaimGuard {
    /// Returns a token that is cancelled if the claim is lost, because its lease has expired.
    pub fn lost(&self) -> &CancellationToken {
        &self.lease.lost
    }

    /// Releases the claim, even if the returned future is dropped. With `is_abrupt`, its deliveries are
    /// marked as redelivered.
    pub fn release(mut self, is_abrupt: bool) -> BoxFuture<'static, ()> {
        let command = self.release.take().expect("a claim is released once");
        let released =
            task::spawn(self.lease.clone().release(wire::ReleaseClaim { is_abrupt, ..command }));
        Box::pin(async {
            let _stopping = released.await;
        })
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        let Some(command) = self.release.take() else { return };
        let lease = self.lease.clone();
        let is_in_doubt = self.is_in_doubt;
        self.lease.runtime.spawn(async move {
            if is_in_doubt {
                // The first release can overtake the request.
                lease.clone().release(command.clone()).await;
                lease.node.stop.run_until_cancelled(sleep(NODE_TTL)).await;
            }
            lease.release(command).await;
        });
    }
}

impl Service {
    /// Acquires a claim in a broker group, and assigns its ID. The context names its permission.
    ///
    /// # Errors
    /// Returns [`ApplyError::InUse`] if the claim of a running node excludes it, and
    /// [`RequestError::Unavailable`] if the broker group does not respond before the deadline.
    pub fn claim<'a>(
        &'a self,
        broker_group: BrokerGroupId,
        context: &'a RequestContext,
        mut command: wire::AcquireClaim,
    ) -> BoxFuture<'a, Result<ClaimGuard, RequestError>> {
        Box::pin(async move {
            self.node.authorize(&context.access, Resources::default())?;
            let lease = Lease::current(&self.node, broker_group);
            let granted = timeout_at(context.deadline, lease.granted.cancelled()).await;
            granted.map_err(|_| broker_group.unavailable(&self.node))?;
            let claim = command.claim.get_or_insert_default();
            claim.id = Some(wire::ClaimId {
                lease_id: lease.id,
                number: lease.next_number.fetch_add(1, Ordering::Relaxed),
            });
            // The guard also releases a claim whose outcome stays unknown.
            let release = wire::ReleaseClaim {
                id: claim.id,
                is_abrupt: true,
                owner: claim.owner.clone(),
                makes_dormant: false,
            };
            let mut guard = ClaimGuard { lease, release: Some(release), is_in_doubt: true };
            let request = ClaimRequest::Acquire(Box::new(Protobuf(command)));
            let outcome = execute_in(&self.node, broker_group, context, &request).await;
            guard.is_in_doubt = matches!(outcome, Err(RequestError::Unavailable(_)));
            outcome.map(|_| guard)
        })
    }
}
