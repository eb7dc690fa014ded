//! `apache.rocketmq.v2.MessagingService`: routes and assignments from the table, all else from a broker.
//!
//! Clients go to the brokers in their routes; but some make single calls at the address that they were given
//! (RecallMessage, EndTransaction, SyncLiteSubscription, NotifyClientTermination), and who knows only a name server
//! must get everything done.
//!
//! Not here: `x-mq-client-id` and the other headers; they are passed on.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;

use parking_lot::Mutex;
use raftmq_listener::HeldRequest;
use raftmq_proto::header;
use raftmq_proto::names;
use raftmq_proto::raftmq::RouteMember;
use raftmq_proto::route::Shape;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::messaging_service_server::MessagingService;
use raftmq_proto::v2::*;
use tokio_stream::Stream;
use tokio_stream::StreamExt;
use tonic::Request;
use tonic::Response;
use tonic::Streaming;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use crate::metrics;
use crate::route_table::NoRoute;
use crate::route_table::RouteTable;

use super::SharedTable;
use super::relay::Relay;

/// Broker groups that are told something at the same time: one that hangs must not block the others. Each takes a place
/// among all relayed calls.
const GROUPS_AT_ONCE: usize = 8;

pub(crate) struct Messaging {
    pub(crate) table: SharedTable,
    pub(crate) relay: Relay,
}

/// An answer in parts.
type Parts<T> = Pin<Box<dyn Stream<Item = Result<T, tonic::Status>> + Send>>;

/// What a client says on its telemetry stream. A broker that cannot be reached takes nothing of it: the next one gets all.
#[derive(Clone)]
struct Commands(Arc<Mutex<Parts<TelemetryCommand>>>);

impl Stream for Commands {
    type Item = TelemetryCommand;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.lock().as_mut().poll_next(context).map(|command| command?.ok())
    }
}

/// Calls this method of a broker.
macro_rules! call {
    ($call:ident) => {
        |mut broker: MessagingServiceClient<Channel>, request| async move {
            broker.$call(request).await
        }
    };
}

/// Passes a call on to one of `$brokers`, and answers with what it says.
macro_rules! relayed {
    ($self:ident, $request:ident, $call:ident, $answer:ident, $brokers:expr) => {{
        let answer = match $brokers {
            Ok(brokers) => {
                $self.relay.ask(brokers, $request, call!($call), |answer| &answer.status).await
            }
            Err(error) => Err(error),
        };
        Ok(Response::new(answer.unwrap_or_else(|(code, message)| {
            let mut failed = $answer::default();
            failed.status = Some(status(stringify!($call), code, message));
            failed
        })))
    }};
}

#[tonic::async_trait]
impl MessagingService for Messaging {
    async fn query_route(
        &self,
        request: Request<QueryRouteRequest>,
    ) -> Result<Response<QueryRouteResponse>, tonic::Status> {
        let shape = shape(&request);
        let topic = named(request.metadata(), request.get_ref().topic.as_ref());
        let found =
            self.find(&topic, None, |table, topic, now| table.message_queues(topic, shape, now));
        let (status, message_queues) = answer("QueryRoute", found);
        self.table.answers.respond(&request, QueryRouteResponse { status, message_queues })
    }

    async fn query_assignment(
        &self,
        request: Request<QueryAssignmentRequest>,
    ) -> Result<Response<QueryAssignmentResponse>, tonic::Status> {
        let shape = shape(&request);
        let QueryAssignmentRequest { topic, group, .. } = request.get_ref();
        let [topic, group] =
            [topic, group].map(|resource| named(request.metadata(), resource.as_ref()));
        let found = self
            .find(&topic, Some(&group), |table, topic, now| table.assignments(topic, shape, now));
        let (status, assignments) = answer("QueryAssignment", found);
        self.table.answers.respond(&request, QueryAssignmentResponse { status, assignments })
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, tonic::Status> {
        let call = call!(heartbeat);
        let told = self.ask_groups(self.all(), request, call, |answer| &answer.status).await;
        let failed = |(code, message)| status("heartbeat", code, message);
        Ok(Response::new(HeartbeatResponse { status: Some(told.unwrap_or_else(failed)) }))
    }

    async fn notify_client_termination(
        &self,
        request: Request<NotifyClientTerminationRequest>,
    ) -> Result<Response<NotifyClientTerminationResponse>, tonic::Status> {
        let call = call!(notify_client_termination);
        let told = self.ask_groups(self.all(), request, call, |answer| &answer.status).await;
        let mut status = told
            .unwrap_or_else(|(code, message)| status("notify_client_termination", code, message));
        // It had not been at any broker: there is nothing to end.
        if status.code() == Code::UnrecognizedClientType {
            status = ok();
        }
        Ok(Response::new(NotifyClientTerminationResponse { status: Some(status) }))
    }

    async fn send_message(
        &self,
        request: Request<SendMessageRequest>,
    ) -> Result<Response<SendMessageResponse>, tonic::Status> {
        let topic = request.get_ref().messages.first().and_then(|message| message.topic.as_ref());
        relayed!(self, request, send_message, SendMessageResponse, self.leaders(&request, topic))
    }

    async fn ack_message(
        &self,
        request: Request<AckMessageRequest>,
    ) -> Result<Response<AckMessageResponse>, tonic::Status> {
        let topic = request.get_ref().topic.as_ref();
        relayed!(self, request, ack_message, AckMessageResponse, self.leaders(&request, topic))
    }

    async fn forward_message_to_dead_letter_queue(
        &self,
        request: Request<ForwardMessageToDeadLetterQueueRequest>,
    ) -> Result<Response<ForwardMessageToDeadLetterQueueResponse>, tonic::Status> {
        let topic = request.get_ref().topic.as_ref();
        relayed!(
            self,
            request,
            forward_message_to_dead_letter_queue,
            ForwardMessageToDeadLetterQueueResponse,
            self.leaders(&request, topic)
        )
    }

    async fn change_invisible_duration(
        &self,
        request: Request<ChangeInvisibleDurationRequest>,
    ) -> Result<Response<ChangeInvisibleDurationResponse>, tonic::Status> {
        let topic = request.get_ref().topic.as_ref();
        relayed!(
            self,
            request,
            change_invisible_duration,
            ChangeInvisibleDurationResponse,
            self.leaders(&request, topic)
        )
    }

    async fn update_offset(
        &self,
        request: Request<UpdateOffsetRequest>,
    ) -> Result<Response<UpdateOffsetResponse>, tonic::Status> {
        let queue = request.get_ref().message_queue.as_ref();
        relayed!(
            self,
            request,
            update_offset,
            UpdateOffsetResponse,
            self.leaders_of(&request, queue)
        )
    }

    async fn get_offset(
        &self,
        request: Request<GetOffsetRequest>,
    ) -> Result<Response<GetOffsetResponse>, tonic::Status> {
        let queue = request.get_ref().message_queue.as_ref();
        relayed!(self, request, get_offset, GetOffsetResponse, self.leaders_of(&request, queue))
    }

    async fn query_offset(
        &self,
        request: Request<QueryOffsetRequest>,
    ) -> Result<Response<QueryOffsetResponse>, tonic::Status> {
        let queue = request.get_ref().message_queue.as_ref();
        relayed!(self, request, query_offset, QueryOffsetResponse, self.leaders_of(&request, queue))
    }

    async fn end_transaction(
        &self,
        request: Request<EndTransactionRequest>,
    ) -> Result<Response<EndTransactionResponse>, tonic::Status> {
        let topic = request.get_ref().topic.as_ref();
        relayed!(
            self,
            request,
            end_transaction,
            EndTransactionResponse,
            self.leaders(&request, topic)
        )
    }

    async fn recall_message(
        &self,
        request: Request<RecallMessageRequest>,
    ) -> Result<Response<RecallMessageResponse>, tonic::Status> {
        let topic = request.get_ref().topic.as_ref();
        relayed!(
            self,
            request,
            recall_message,
            RecallMessageResponse,
            self.leaders(&request, topic)
        )
    }

    async fn sync_lite_subscription(
        &self,
        request: Request<SyncLiteSubscriptionRequest>,
    ) -> Result<Response<SyncLiteSubscriptionResponse>, tonic::Status> {
        let topic = named(request.metadata(), request.get_ref().topic.as_ref());
        // Each group that has the topic has messages of its own: all must know who subscribes.
        let groups = match names::topic(&names::of(&topic)) {
            Ok(()) => self.find(&topic, None, |table, topic, now| table.members(topic, now)),
            Err(_) => Ok(self.all()),
        };
        let call = call!(sync_lite_subscription);
        let told = match groups {
            Ok(groups) => self.ask_groups(groups, request, call, |answer| &answer.status).await,
            Err(error) => Err(error),
        };
        let failed = |(code, message)| status("sync_lite_subscription", code, message);
        let status = Some(told.unwrap_or_else(failed));
        Ok(Response::new(SyncLiteSubscriptionResponse { status }))
    }

    type ReceiveMessageStream = Parts<ReceiveMessageResponse>;

    async fn receive_message(
        &self,
        request: Request<ReceiveMessageRequest>,
    ) -> Result<Response<Self::ReceiveMessageStream>, tonic::Status> {
        let queue = request.get_ref().message_queue.as_ref();
        let call = call!(receive_message);
        let parts = match self.leaders_of(&request, queue) {
            Ok(brokers) => self.relay.stream(&self.table.answers, brokers, request, call).await,
            Err(error) => Err(error),
        };
        Ok(parts.unwrap_or_else(|(code, message)| {
            let status = status("receive_message", code, message);
            let content = Some(receive_message_response::Content::Status(status));
            Response::new(Box::pin(tokio_stream::once(Ok(ReceiveMessageResponse { content }))))
        }))
    }

    type PullMessageStream = Parts<PullMessageResponse>;

    async fn pull_message(
        &self,
        request: Request<PullMessageRequest>,
    ) -> Result<Response<Self::PullMessageStream>, tonic::Status> {
        let queue = request.get_ref().message_queue.as_ref();
        let call = call!(pull_message);
        let parts = match self.leaders_of(&request, queue) {
            Ok(brokers) => self.relay.stream(&self.table.answers, brokers, request, call).await,
            Err(error) => Err(error),
        };
        Ok(parts.unwrap_or_else(|(code, message)| {
            let status = status("pull_message", code, message);
            let content = Some(pull_message_response::Content::Status(status));
            Response::new(Box::pin(tokio_stream::once(Ok(PullMessageResponse { content }))))
        }))
    }

    type TelemetryStream = Parts<TelemetryCommand>;

    async fn telemetry(
        &self,
        request: Request<Streaming<TelemetryCommand>>,
    ) -> Result<Response<Self::TelemetryStream>, tonic::Status> {
        // Any node of any group takes settings.
        let brokers = self.all().into_iter().flatten().collect();
        let held = HeldRequest::of(&request);
        let (metadata, extensions, commands) = request.into_parts();
        let commands: Parts<TelemetryCommand> = Box::pin(commands.map(move |command| {
            // The command is forwarded to the broker.
            if let Some(held) = &held {
                held.clear();
            }
            command
        }));
        let commands = Commands(Arc::new(Mutex::new(commands)));
        let request = Request::from_parts(metadata, extensions, ());
        let call = |mut broker: MessagingServiceClient<Channel>, request: Request<()>| {
            let commands = commands.clone();
            async move { broker.telemetry(request.map(|()| commands)).await }
        };
        let parts = self.relay.stream(&self.table.answers, brokers, request, call).await;
        Ok(parts.unwrap_or_else(|(code, message)| {
            let status = Some(status("telemetry", code, message));
            let refused = TelemetryCommand { status, command: None };
            Response::new(Box::pin(tokio_stream::once(Ok(refused))))
        }))
    }
}

impl Messaging {
    /// Tells each of `groups`, any node of it, so that a leader that has just died does not matter. Returns a refusal,
    /// if there is one.
    ///
    /// # Errors
    /// No node of a group answers. The other groups are told nevertheless.
    async fn ask_groups<Req, Res, F, Fut>(
        &self,
        groups: Vec<Vec<String>>,
        request: Request<Req>,
        call: F,
        status: fn(&Res) -> &Option<Status>,
    ) -> Result<Status, (Code, String)>
    where
        Req: Clone,
        F: Fn(MessagingServiceClient<Channel>, Request<Req>) -> Fut + Clone,
        Fut: Future<Output = Result<Response<Res>, tonic::Status>>,
    {
        if groups.is_empty() {
            return Err(no_route(&NoRoute::NoGroup, ""));
        }
        let (metadata, extensions, message) = request.into_parts();
        let (mut told, mut failure) = (ok(), None);
        let asked = groups.into_iter().map(|members| {
            let request =
                Request::from_parts(metadata.clone(), extensions.clone(), message.clone());
            self.relay.ask(members, request, call.clone(), status)
        });
        let asked = futures::stream::iter(asked);
        let mut answers = futures::StreamExt::buffer_unordered(asked, GROUPS_AT_ONCE);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(answer) if told.code() == Code::Ok => {
                    told = status(&answer).clone().unwrap_or_default();
                }
                Ok(_) => (),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(told), Err)
    }

    /// Addresses of the nodes of each group.
    fn all(&self) -> Vec<Vec<String>> {
        self.table.read(RouteTable::all_members)
    }

    /// Addresses of the leaders of all groups that have a topic. What has no valid name is for any node: it says what
    /// is wrong.
    fn leaders<T>(
        &self,
        request: &Request<T>,
        topic: Option<&Resource>,
    ) -> Result<Vec<String>, (Code, String)> {
        let topic = named(request.metadata(), topic);
        match names::topic(&names::of(&topic)) {
            Ok(()) => self.find(&topic, None, |table, topic, now| table.leaders(topic, now)),
            Err(_) => {
                let brokers: Vec<_> = self.all().into_iter().flatten().take(1).collect();
                match brokers.is_empty() {
                    true => Err(no_route(&NoRoute::NoGroup, "")),
                    false => Ok(brokers),
                }
            }
        }
    }

    /// Address of the leader of the group whose broker the queue names. When it names none that is known, see
    /// [`Self::leaders`].
    fn leaders_of<T>(
        &self,
        request: &Request<T>,
        queue: Option<&MessageQueue>,
    ) -> Result<Vec<String>, (Code, String)> {
        let broker = queue.and_then(|queue| queue.broker.as_ref());
        let leader = broker.and_then(|broker| {
            self.table.read(|table, now| {
                let is_named = |member: &RouteMember| member.broker_name == broker.name;
                let mut groups = table.all_groups(now).into_iter();
                let group = groups.find(|group| group.members.iter().any(is_named))?;
                let leader = group.members.iter().find(|it| it.node_id == group.leader_id)?;
                Some(leader.client_address.clone())
            })
        });
        match leader {
            Some(leader) => Ok(vec![leader]),
            None => self.leaders(request, queue.and_then(|queue| queue.topic.as_ref())),
        }
    }

    fn find<T>(
        &self,
        topic: &Resource,
        group: Option<&Resource>,
        question: impl FnOnce(&RouteTable, &Resource, std::time::Instant) -> Result<T, NoRoute>,
    ) -> Result<T, (Code, String)> {
        let name = names::of(topic);
        names::topic(&name).map_err(|error| (Code::IllegalTopic, error.to_string()))?;
        if let Some(group) = group {
            names::consumer_group(&names::of(group))
                .map_err(|error| (Code::IllegalConsumerGroup, error.to_string()))?;
        }
        let found = self.table.read(|table, now| question(table, topic, now));
        found.map_err(|reason| no_route(&reason, &name))
    }
}

/// What the client's language needs of a route.
fn shape<T>(request: &Request<T>) -> Shape {
    Shape::of_language(header(request.metadata(), "x-mq-language"))
}

/// A topic or consumer group with the namespace of the client, which some clients name in a header alone.
fn named(metadata: &MetadataMap, resource: Option<&Resource>) -> Resource {
    let mut resource = resource.cloned().unwrap_or_default();
    if resource.resource_namespace.is_empty() {
        resource.resource_namespace = header(metadata, names::NAMESPACE_HEADER).to_owned();
    }
    resource
}

/// What to tell a client that asked for this topic.
fn no_route(reason: &NoRoute, topic: &str) -> (Code, String) {
    let code = match reason {
        NoRoute::UnknownTopic => Code::TopicNotFound,
        NoRoute::NoGroup | NoRoute::Leaderless => Code::HaNotAvailable,
    };
    (code, reason.text(topic))
}

fn answer<T>(rpc: &'static str, found: Result<Vec<T>, (Code, String)>) -> (Option<Status>, Vec<T>) {
    let (code, message, lines) = match found {
        Ok(lines) => (Code::Ok, "OK".to_owned(), lines),
        Err((code, message)) => (code, message, Vec::new()),
    };
    (Some(status(rpc, code, message)), lines)
}

fn ok() -> Status {
    Status { code: Code::Ok.into(), message: "OK".to_owned() }
}

fn status(rpc: &'static str, code: Code, message: String) -> Status {
    metrics::query(rpc, code);
    Status { code: code.into(), message }
}
