//! The state that the tasks of an open connection share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_core::clients::traffic::ClientConnection;
use raftmq_core::clients::{ClientOptions, Profile};
use raftmq_core::request::{AuthContext, RequestContext, RequestError, RequestName, operation};
use raftmq_core::service::{BrokerGroupId, Service};
use raftmq_env::sync::Mutex;
use raftmq_proto::ClientKey;
use raftmq_transport::ConnectionInfo;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::barrier::Barrier;
use crate::dispositions::Dispositions;
use crate::error::{classify, is_transient};
use crate::protocol::{Condition, Connection, DestinationKind, Error, LinkId, Open};

pub(crate) const OPEN: RequestName = operation::OPEN_CONNECTION.request();
pub(crate) const SEND: RequestName = operation::SEND_MESSAGE.request();
pub(crate) const CONSUME: RequestName = operation::CONSUME_DERIVED.request();

/// The timeout of one request. It covers an election.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for a claim in another broker group. It covers the expiry of a contested lease.
const REMOTE_CLAIM_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for which a request is repeated. It is far below the deduplication window.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state machines of a connection, which all of its tasks drive.
pub(crate) struct Endpoint {
    pub(crate) connection: Mutex<Connection>,
    /// Wakes the task that owns the socket.
    pub(crate) changed: Notify,
}

impl Endpoint {
    /// Changes the state machines, and has their output written.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Connection) -> T) -> T {
        let result = change(&mut self.connection.lock());
        self.changed.notify_one();
        result
    }

    pub(crate) fn close(&self, error: Error) {
        self.update(|connection| connection.close(error));
    }
}

pub(crate) struct Client {
    pub(crate) service: Service,
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) access: AuthContext,
    pub(crate) address: String,
    pub(crate) connection: ClientConnection,
    pub(crate) open: Open,
    pub(crate) key: ClientKey,
    /// The hash of the user and the client ID, which `noLocal` compares.
    pub(crate) origin_hash: u64,
    /// The sends and transactions that are not committed yet.
    pub(crate) operations: Barrier,
    dispositions: Mutex<BTreeMap<BrokerGroupId, Arc<Dispositions>>>,
    /// The temporary destinations that this connection has created.
    pub(crate) temporaries: Mutex<BTreeMap<String, DestinationKind>>,
    /// The links that the connection's task must remove from its table.
    pub(crate) detached: Mutex<Vec<LinkId>>,
    /// The number of links that consume through each consumer group.
    groups: Mutex<BTreeMap<String, usize>>,
}

impl Client {
    pub(crate) fn new(
        service: Service,
        endpoint: Arc<Endpoint>,
        access: AuthContext,
        info: &ConnectionInfo,
        open: Open,
    ) -> Self {
        let address = info.address.to_string();
        let user = access.user.as_deref();
        let container = ClientKey::new(user, &open.container_id);
        let origin_hash = xxhash_rust::xxh3::xxh3_64(container.as_bytes()).max(1);
        let key = if open.wants_sole_connection {
            container
        } else {
            ClientKey::new(user, &format!("{}@{address}", open.container_id))
        };
        Self {
            service,
            endpoint,
            access,
            address,
            connection: ClientConnection::new("amqp", info),
            open,
            key,
            origin_hash,
            operations: Barrier::default(),
            dispositions: Mutex::default(),
            temporaries: Mutex::default(),
            detached: Mutex::default(),
            groups: Mutex::default(),
        }
    }

    pub(crate) fn is_jms(&self) -> bool {
        self.open.product == "QpidJMS"
    }

    pub(crate) fn dispositions(&self, broker_group: BrokerGroupId) -> Arc<Dispositions> {
        self.dispositions.lock().entry(broker_group).or_default().clone()
    }

    /// Returns the identity with which `request` is authorized.
    pub(crate) fn access(&self, request: RequestName) -> AuthContext {
        AuthContext { request, ..self.access.clone() }
    }

    pub(crate) fn context(&self, request: RequestName) -> RequestContext {
        let context = self.service.context(self.key.clone(), self.address.clone(), REQUEST_TIMEOUT);
        let connection = Some(self.connection.clone());
        RequestContext { access: self.access(request), connection, ..context }
    }

    /// Returns the context of a claim or of a change of the catalog, which needs the permission of `request` on `topic`.
    pub(crate) fn context_for(&self, request: RequestName, topic: &str) -> RequestContext {
        let mut context = self.context(request);
        context.access.for_topic = Some(topic.into());
        context
    }

    /// Returns the home broker group, and the context for a claim there. If it is another broker group, the
    /// timeout is short, because the client can do without it.
    pub(crate) fn home_context(&self) -> (BrokerGroupId, RequestContext) {
        let home = self.service.home_broker_group();
        let mut context = self.context(OPEN);
        if home != self.service.local_broker_group() {
            context.deadline = Instant::now() + REMOTE_CLAIM_TIMEOUT;
        }
        (home, context)
    }

    /// Repeats an idempotent request while its error is transient, and records it under the metric label `name`.
    pub(crate) async fn retry<'a, T>(
        &self,
        name: &'static str,
        request: &(dyn Fn() -> BoxFuture<'a, Result<T, RequestError>> + Sync),
    ) -> Result<T, Error> {
        let started = Instant::now();
        let mut is_unknown = false;
        loop {
            let outcome = request().await;
            let error = outcome.as_ref().err();
            is_unknown |= matches!(error, Some(RequestError::Unavailable(_)));
            if error.is_some_and(is_transient)
                && started.elapsed() < RETRY_TIME_MAX
                && !self.service.stop().is_cancelled()
            {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            self.record(name, error, started);
            return outcome.map_err(|error| {
                if is_unknown {
                    Error::new(Condition::ConnectionForced, error.to_string())
                } else {
                    error.into()
                }
            });
        }
    }

    pub(crate) fn record(
        &self,
        name: &'static str,
        error: Option<&RequestError>,
        started: Instant,
    ) {
        self.service.record_request(
            "amqp",
            name,
            error.map_or("ok", |error| classify(error).1),
            started.elapsed(),
        );
    }

    /// Ends a link. If the cluster is unavailable, the whole connection closes, so that the client fails over.
    pub(crate) fn detach(&self, link: LinkId, error: Option<Error>) {
        self.detached.lock().push(link);
        match error {
            Some(error) if error.condition == Condition::ConnectionForced => {
                self.endpoint.close(error)
            }
            error => self.endpoint.update(|connection| connection.detach(link, error)),
        }
    }

    /// Publishes the profile that the console and the CLI show.
    pub(crate) fn register(&self) -> Result<(), RequestError> {
        let groups = self.groups.lock();
        let profile = Profile {
            protocol: "amqp".to_owned(),
            client_type: if self.is_jms() { "JMS" } else { "AMQP" }.to_owned(),
            options: ClientOptions {
                always_pops: true,
                always_pushes: true,
                needs_connection: true,
                ..Default::default()
            },
            language: if self.is_jms() { "JAVA" } else { "unknown" }.to_owned(),
            address: self.address.clone(),
            version: 0,
            release: self.open.version.chars().filter(char::is_ascii_graphic).take(32).collect(),
            groups: groups.keys().map(|name| (name.clone(), Default::default())).collect(),
            producer_groups: BTreeSet::new(),
            user: None,
            key_hash: 0,
        };
        self.service.register_client(&self.context(OPEN), profile)
    }

    /// Adds `change` to the number of links that consume through `group`.
    pub(crate) fn count_consumer(&self, group: &str, change: isize) {
        let mut groups = self.groups.lock();
        let count = groups.remove(group).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            groups.insert(group.to_owned(), count);
        }
        drop(groups);
        // The profile is only shown, so a full registry does not fail the link.
        let _full = self.register();
    }
}
