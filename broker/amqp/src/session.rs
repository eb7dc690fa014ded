//! The task of a session, which executes its sends and transactions in order.
//!
//! The transfers that arrive during a send form the next batch. Dispositions outside a transaction have
//! separate queues (`dispositions`), so that a blocked send does not hold them up.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::try_join_all;
use raftmq_core::log::Record;
use raftmq_core::produce::{SendMessages, SendOptions, count_discarded};
use raftmq_core::request::BrokerRequest;
use raftmq_core::service::BrokerGroupId;
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::QueueId;
use raftmq_proto::names;
use raftmq_proto::raftmq::MessageType;
use raftmq_transport::RequestPermit;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::task::TaskTracker;

use crate::barrier::Ticket;
use crate::client::{Client, SEND};
use crate::destination::{self, Temporary};
use crate::dispositions::Settled;
use crate::fetcher::Consumer;
use crate::message::{self, DUPLICATE_ID, Decoded, Sender};
use crate::protocol::{
    Attach, Condition, Destination, Error, IncomingDelivery, LinkId, TransactionId,
};
use crate::stale_prefetch::StalePrefetch;
use crate::transaction::{Ending, Transaction};

const BATCH_MESSAGES_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum number of open transactions in a session.
const TRANSACTIONS_MAX: usize = 16;

pub(crate) struct Transfer {
    pub(crate) delivery: IncomingDelivery,
    pub(crate) transaction: Option<TransactionId>,
    pub(crate) payload: Bytes,
    pub(crate) permit: RequestPermit,
}

pub(crate) enum Operation {
    Attach(Box<Attach>),
    Transfer(Transfer),
    Reject {
        delivery: IncomingDelivery,
        transaction: Option<TransactionId>,
        error: Error,
    },
    Declare(IncomingDelivery),
    Settle(TransactionId, Arc<Consumer>, Vec<Settled>),
    Discharge {
        delivery: IncomingDelivery,
        transaction: TransactionId,
        fail: bool,
        /// Whether the transaction may have processed a stale copy, and so must not store messages.
        is_tainted: bool,
    },
    Detach,
}

/// The queue of a session's task, which the tickets bound. The task ends after this is dropped.
pub(crate) struct Session {
    client: Arc<Client>,
    operations: UnboundedSender<Box<(LinkId, Operation, Ticket)>>,
    pub(crate) stale_prefetch: Arc<Mutex<StalePrefetch>>,
}

impl Session {
    pub(crate) fn spawn(client: &Arc<Client>, tasks: &TaskTracker) -> Arc<Self> {
        let (operations, queued_operations) = unbounded_channel();

        let worker = Worker {
            client: client.clone(),
            affinity: rand::random(),
            targets: BTreeMap::new(),
            temporaries: BTreeMap::new(),
            transactions: BTreeMap::new(),
            commit_location: None,
            batches: BTreeMap::new(),
            batch_bytes: 0,
        };
        tasks.spawn(worker.run(queued_operations).boxed());
        Arc::new(Self { client: client.clone(), operations, stale_prefetch: Arc::default() })
    }

    pub(crate) fn submit(&self, link: LinkId, operation: Operation) {
        let bytes =
            if let Operation::Transfer(transfer) = &operation { transfer.payload.len() } else { 0 };
        let _closing =
            self.operations.send(Box::new((link, operation, self.client.operations.begin(bytes))));
    }
}

/// The messages for one topic in one broker group.
struct Batch {
    send: SendMessages,
    transfers: Vec<(IncomingDelivery, RequestPermit, Ticket)>,
}

struct Worker {
    client: Arc<Client>,
    /// Selects the broker group and the queue to which the session sends.
    affinity: u32,
    /// The destinations of the links that have one.
    targets: BTreeMap<LinkId, Destination>,
    temporaries: BTreeMap<LinkId, Temporary>,
    transactions: BTreeMap<TransactionId, Transaction>,
    /// The broker group in which the last transaction was committed.
    commit_location: Option<BrokerGroupId>,
    batches: BTreeMap<(BrokerGroupId, String), Batch>,
    batch_bytes: usize,
}

impl Worker {
    async fn run(mut self, mut queued: UnboundedReceiver<Box<(LinkId, Operation, Ticket)>>) {
        loop {
            let mut operations = Vec::new();
            if queued.recv_many(&mut operations, BATCH_MESSAGES_MAX).await == 0 {
                return;
            }
            let executed = async {
                for queued in operations {
                    let (link, operation, ticket) = *queued;
                    self.execute(link, operation, ticket).await?;
                }
                self.flush().await
            };
            // Later sends must not overtake the send that the client repeats after it has reconnected.
            if let Err(error) = Box::pin(executed).await {
                return self.client.endpoint.close(error);
            }
        }
    }

    /// Executes an operation or adds it to a batch. An error closes the connection.
    async fn execute(
        &mut self,
        link: LinkId,
        operation: Operation,
        ticket: Ticket,
    ) -> Result<(), Error> {
        if !matches!(operation, Operation::Transfer(_)) || self.batch_bytes >= BATCH_BYTES_MAX {
            self.flush().await?;
        }
        match operation {
            Operation::Attach(attach) => {
                if let Err(error) = Box::pin(self.attach(link, *attach)).await {
                    self.client.detach(link, Some(error));
                }
            }
            Operation::Transfer(transfer) => {
                let Transfer { delivery, transaction, .. } = transfer;
                if let Err(error) = self.transfer(link, transfer, ticket).await {
                    self.reject(delivery, transaction, error)?;
                }
            }
            Operation::Reject { delivery, transaction, error } => {
                self.reject(delivery, transaction, error)?
            }
            Operation::Declare(delivery) => self.declare(link, delivery),
            Operation::Settle(id, consumer, settled) => {
                let open = self.transactions.get_mut(&id).ok_or_else(unknown_transaction)?;
                open.add_settled(&self.client, consumer, settled).await
            }
            Operation::Discharge { delivery, transaction, fail, is_tainted } => {
                if is_tainted && let Some(open) = self.transactions.get_mut(&transaction) {
                    open.taint();
                }
                Box::pin(self.discharge(delivery, transaction, fail)).await?
            }
            Operation::Detach => Box::pin(self.detach(link, &ticket)).await,
        }
        Ok(())
    }

    fn respond(&self, delivery: IncomingDelivery, outcome: Result<(), Error>) {
        self.client.endpoint.update(|connection| connection.settle(delivery, outcome));
    }

    fn reject(
        &mut self,
        delivery: IncomingDelivery,
        transaction: Option<TransactionId>,
        error: Error,
    ) -> Result<(), Error> {
        if error.condition == Condition::ConnectionForced {
            return Err(error);
        }
        if let Some(transaction) = transaction.and_then(|id| self.transactions.get_mut(&id)) {
            transaction.fail(error.clone());
        }
        self.respond(delivery, Err(error));
        Ok(())
    }

    async fn attach(&mut self, link: LinkId, attach: Attach) -> Result<(), Error> {
        let client = &self.client;
        if let Attach::Temporary(kind) = attach {
            let temporary = Temporary::create(client, kind).await?;
            client
                .endpoint
                .update(|connection| connection.accept_dynamic(link, &temporary.destination.name));
            self.targets.insert(link, temporary.destination.clone());
            self.temporaries.insert(link, temporary);
            return Ok(());
        }
        if let Attach::Producer(Some(target)) = attach {
            destination::resolve(client, SEND, &target).await?;
            self.targets.insert(link, target);
        }
        client.endpoint.update(|connection| connection.accept_link(link));
        Ok(())
    }

    async fn detach(&mut self, link: LinkId, ticket: &Ticket) {
        ticket.wait_for_predecessors().await;
        self.targets.remove(&link);
        if let Some(temporary) = self.temporaries.remove(&link) {
            temporary.delete(&self.client).await;
        }
        let open: Vec<_> = self
            .transactions
            .extract_if(.., |_, transaction| transaction.coordinator == link)
            .collect();
        for (_, transaction) in open {
            transaction.roll_back(&self.client).await;
        }
        self.client.detach(link, None);
    }

    fn declare(&mut self, link: LinkId, delivery: IncomingDelivery) {
        if self.transactions.len() >= TRANSACTIONS_MAX {
            let text = format!(
                "the session has reached its limit of {TRANSACTIONS_MAX} open transactions; end one first"
            );
            return self.respond(delivery, Err(Error::new(Condition::ResourceLimit, text)));
        }
        let id = TransactionId(rand::random::<u64>().max(1));
        self.transactions.insert(id, Transaction::new(link));
        self.client.endpoint.update(|connection| connection.declared(delivery, id));
    }

    async fn discharge(
        &mut self,
        delivery: IncomingDelivery,
        id: TransactionId,
        fail: bool,
    ) -> Result<(), Error> {
        let outcome = match self.transactions.remove(&id) {
            None => Err(unknown_transaction()),
            Some(transaction) if fail => {
                transaction.roll_back(&self.client).await;
                Ok(())
            }
            Some(transaction) => {
                match transaction.commit(&self.client, &mut self.commit_location).await? {
                    Ending::Committed => Ok(()),
                    Ending::RolledBack(error) => Err(error),
                }
            }
        };
        self.respond(delivery, outcome);
        Ok(())
    }

    /// Adds a message to its transaction or to a batch.
    async fn transfer(
        &mut self,
        link: LinkId,
        transfer: Transfer,
        ticket: Ticket,
    ) -> Result<(), Error> {
        let Transfer { delivery, transaction, payload, permit } = transfer;
        let mut send = self.to_send(link, &payload).await?;
        permit.add(send.decoded_bytes());
        if let Some(id) = transaction {
            self.transactions
                .get_mut(&id)
                .ok_or_else(unknown_transaction)?
                .add_send(send, permit)?;
            self.respond(delivery, Ok(()));
            return Ok(());
        }
        let broker_group = self.client.service.broker_group_for(
            &self.client.address,
            &send.topic,
            send.routing_key(),
        );
        let messages = std::mem::take(&mut send.messages);
        let batch = self
            .batches
            .entry((broker_group, send.topic.clone()))
            .or_insert(Batch { send, transfers: Vec::new() });
        batch.send.messages.extend(messages);
        self.batch_bytes += permit.bytes();
        batch.transfers.push((delivery, permit, ticket));
        Ok(())
    }

    /// Converts and checks one message, so that an invalid message does not fail its batch.
    async fn to_send(&self, link: LinkId, payload: &Bytes) -> Result<SendMessages, Error> {
        let client = &self.client;
        let sender = Sender {
            origin_hash: client.origin_hash,
            has_unique_ids: client.is_jms(),
            now: client.service.wall_time(),
            born_host: &client.address,
            store_host: &client.service.config().client_advertise,
        };
        let Decoded { mut message, to, priority } = message::decode(payload, &sender)?;
        let no_address = || {
            Error::new(
                Condition::InvalidField,
                "the link has no target address, so the message must set `to`",
            )
        };
        let target = self.targets.get(&link).or(to.as_ref()).ok_or_else(no_address)?;
        let placement = destination::resolve(client, SEND, target).await?;
        if message.properties.contains_key(DUPLICATE_ID)
            && !client.service.deduplicates_by(&target.name, DUPLICATE_ID)
            && !names::is_ephemeral(&target.name)
        {
            let text = format!(
                "the message has the property {DUPLICATE_ID}, which this destination would ignore; \
                 run `{}`",
                names::command_line(
                    "topic update",
                    &target.name,
                    &format!("--deduplicate-by {DUPLICATE_ID}")
                )
            );
            return Err(Error::new(Condition::NotAllowed, text));
        }
        message.topic.clone_from(&target.name);
        message.priority =
            (placement.message_type == Some(MessageType::Priority)).then_some(priority.into());
        let queue_id = QueueId(self.affinity >> 22);
        let mut send =
            SendMessages::new(target.name.clone(), vec![Record::new(message)], Some(queue_id));
        send.options = SendOptions {
            charges_rate_limit: true,
            has_independent_fields: true,
            ..Default::default()
        };
        client.service.validate(&send)?;
        Ok(send)
    }

    async fn flush(&mut self) -> Result<(), Error> {
        self.batch_bytes = 0;
        let batches = std::mem::take(&mut self.batches);
        let sends: Vec<_> = batches.into_values().map(|batch| store(&self.client, batch)).collect();
        try_join_all(sends).await.map(drop)
    }
}

async fn store(client: &Client, batch: Batch) -> Result<(), Error> {
    let send = &batch.send;
    let call =
        || async move { client.service.send(&client.context(SEND), send).await.map(drop) }.boxed();
    let outcome = match client.retry("send_message", &call).await {
        Err(error) if error.condition == Condition::ConnectionForced => return Err(error),
        // The requester has stopped waiting. A deletion just after the reply would have the same effect.
        Err(Error { condition: Condition::NotFound, .. }) if names::is_ephemeral(&send.topic) => {
            count_discarded(send.messages.len());
            Ok(())
        }
        outcome => outcome,
    };
    client.endpoint.update(|connection| {
        for (delivery, ..) in &batch.transfers {
            connection.settle(*delivery, outcome.clone());
        }
    });
    Ok(())
}

fn unknown_transaction() -> Error {
    Error::new(Condition::UnknownTransaction, "the transaction is not open in this session")
}
