//! The statistics that the console shows: lists with rates and lag, time series, and the overview.
//!
//! [`Statistics`] serves a request that its caller has authorized, from all selected broker groups.
//!
//! - `part` computes one broker group's part of a response, which mostly consists of flat rows.
//! - `snapshot` caches those rows, `rows` sums them, and `listing` pages the sums.
//! - `merge` combines what is not a row.
//! - `sampler` records the time series, and `series` compacts and resamples them.
//! - `activity` fetches what only the leader knows, and `load` measures the nodes.
//!
//! Snapshots and time series are kept in the memory of each node, and are lost on restart.

mod activity;
mod listing;
mod load;
mod merge;
mod part;
mod rows;
mod sampler;
mod series;
mod snapshot;

use std::sync::Arc;

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::request::operation::RECALL_MESSAGE;
use raftmq_core::request::{Operation, RequestContext};
use raftmq_core::service::Service;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::get_rows_request::View;
use raftmq_proto::raftmq::get_series_request::Subject;
use raftmq_raft_store::clock::system_ms;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::part::register_requests;
use self::part::{Part, PartHandler};
use self::series::{Kind, RANGE_MAX_MS, Resampled};
use self::snapshot::Stats;
use crate::handlers::run_blocking;
use crate::replica::Replica;
use crate::service::fan_out::{BrokerGroups, Parts};
use crate::service::operations;

/// The default length of the time range of a history.
const RANGE_DEFAULT_MS: u64 = 900_000;
const RANGE_MIN_MS: u64 = 60_000;

/// Samples the statistics of `node` for rates and time series until `stop` is cancelled.
pub fn run_sampler(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let stats: Arc<Stats> = node.extension();
        let both = futures::future::join(stats.run(&node), stats.sampler.run(&node));
        stop.run_until_cancelled(both).await;
    })
}

/// The statistics of the broker groups that one request covers.
///
/// Every method fails if its arguments are invalid, or if no broker group responds. Otherwise, the
/// response lists the broker groups that are missing from it.
pub struct Statistics {
    local: PartHandler,
    /// The broker group that the request selects, or `None` for all.
    broker_group: Option<String>,
}

impl Statistics {
    /// Prepares a request of `caller` for `broker_group`, or for all broker groups if that is `None`.
    pub fn new(service: &Service, caller: RequestContext, broker_group: Option<String>) -> Self {
        let visibility = service.visibility(&caller.access);
        let local = PartHandler::new(
            Replica::new(service).node,
            visibility,
            Some((service.clone(), caller)),
        );
        Self { local, broker_group }
    }

    /// Returns the overview, without the topology and the problems.
    pub fn overview(&self) -> BoxFuture<'_, Result<wire::Overview, Status>> {
        Box::pin(async move {
            let view = View::Overview(wire::GetOverviewRequest {});
            Ok(merge::overview(self.rows(operations::CLUSTER_STATUS, Some(view)).await?))
        })
    }

    /// Returns the message rates of `topic`, or of all topics, in the last `range_ms` milliseconds.
    pub fn traffic_history(
        &self,
        topic: Option<String>,
        range_ms: u64,
    ) -> BoxFuture<'_, Result<wire::TrafficHistory, Status>> {
        Box::pin(async move {
            Ok(self.history(topic.map(Subject::Topic), range_ms).await?.into_traffic())
        })
    }

    /// Returns the lag of a consumer group in the last `range_ms` milliseconds.
    pub fn lag_history(
        &self,
        group: String,
        range_ms: u64,
    ) -> BoxFuture<'_, Result<wire::LagHistory, Status>> {
        Box::pin(async move {
            Ok(self.history(Some(Subject::Group(group)), range_ms).await?.into_lag())
        })
    }

    /// Returns the statistics of a topic, with all its consumer groups sorted by descending lag.
    pub fn topic<'a>(
        &'a self,
        request: &'a wire::GetTopicStatsRequest,
    ) -> BoxFuture<'a, Result<wire::TopicStats, Status>> {
        Box::pin(async move {
            let view = View::Topic(request.topic.clone());
            Ok(merge::topic_stats(self.rows(operations::DESCRIBE_TOPIC, Some(view)).await?))
        })
    }

    /// Returns a page of the topics.
    pub fn topics(
        &self,
        request: wire::PageRequest,
    ) -> BoxFuture<'_, Result<wire::PageTopicsResponse, Status>> {
        Box::pin(async move {
            let count = listing::validate(&request, listing::topic_key)?;
            let parts = self.rows(operations::LIST_TOPICS, None).await?;
            let page = run_blocking(self.local.node(), move |_| {
                let (rows, missing_broker_groups) = rows::concatenate(parts);
                let all = rows::topics(rows);
                let is_selected = |row: &&wire::TopicSummary| {
                    listing::is_internal_topic(&row.name) == request.internal
                };
                let all = all.iter().filter(is_selected);
                let (topics, total_count) = listing::page(all, &request, count, listing::topic_key);
                Ok(wire::PageTopicsResponse { topics, total_count, missing_broker_groups })
            });
            page.await
        })
    }

    /// Returns a page of the consumer groups.
    pub fn groups(
        &self,
        request: wire::PageRequest,
    ) -> BoxFuture<'_, Result<wire::PageGroupsResponse, Status>> {
        Box::pin(async move {
            let count = listing::validate(&request, listing::group_key)?;
            let parts = self.rows(operations::LIST_GROUPS, None).await?;
            let page = run_blocking(self.local.node(), move |_| {
                let (rows, missing_broker_groups) = rows::concatenate(parts);
                let all = rows::groups(&rows);
                let all = all.iter();
                let (groups, total_count) = listing::page(all, &request, count, listing::group_key);
                Ok(wire::PageGroupsResponse { groups, total_count, missing_broker_groups })
            });
            page.await
        })
    }

    /// Returns a page of the delayed messages.
    pub fn delayed_messages<'a>(
        &'a self,
        request: &'a wire::ListDelayedRequest,
    ) -> BoxFuture<'a, Result<wire::ListDelayedResponse, Status>> {
        Box::pin(async move {
            let count = listing::page_size(request.count)? as usize;
            let parts = self
                .parts::<wire::ListDelayedResponse>(operations::LIST_TRANSACTIONS, request)
                .await?;
            Ok(merge::delayed(parts, count))
        })
    }

    /// Recalls a message that [`Self::delayed_messages`] lists, in the broker group that stores it.
    pub fn recall<'a>(
        &'a self,
        request: &'a wire::RecallDelayedRequest,
    ) -> BoxFuture<'a, Result<wire::RecallDelayedResponse, Status>> {
        Box::pin(async move {
            let broker_groups = self.broker_groups(RECALL_MESSAGE).await;
            self.local.first::<wire::RecallDelayedResponse>(&broker_groups, request).await
        })
    }

    /// Returns the broker groups that the request covers.
    async fn broker_groups(&self, operation: &'static Operation) -> BrokerGroups<'_> {
        BrokerGroups::select(self.local.node(), operation, self.broker_group.as_deref()).await
    }

    async fn parts<P: Part>(
        &self,
        operation: &'static Operation,
        request: &P::Request,
    ) -> Result<Parts<P>, Status> {
        let broker_groups = self.broker_groups(operation).await;
        self.local.all::<P>(&broker_groups, request).await
    }

    async fn rows(
        &self,
        operation: &'static Operation,
        view: Option<View>,
    ) -> Result<Parts<wire::StatisticsRows>, Status> {
        self.parts(operation, &wire::GetRowsRequest { view }).await
    }

    /// Merges the last `range_ms` of a series from all broker groups.
    async fn history(&self, subject: Option<Subject>, range_ms: u64) -> Result<History, Status> {
        let (operation, kind) = match &subject {
            None => (operations::CLUSTER_STATUS, Kind::Rates),
            Some(Subject::Topic(_)) => (operations::DESCRIBE_TOPIC, Kind::Rates),
            Some(Subject::Group(_)) => (operations::DESCRIBE_GROUP, Kind::Lag),
        };
        let range_ms = if range_ms == 0 { RANGE_DEFAULT_MS } else { range_ms };
        if !(RANGE_MIN_MS..=RANGE_MAX_MS).contains(&range_ms) {
            return Err(Status::invalid_argument(format!(
                "range_ms {range_ms} must be between {RANGE_MIN_MS} (1 minute) and {RANGE_MAX_MS} \
                 (24 hours)"
            )));
        }
        let broker_groups = self.broker_groups(operation).await;
        let to_ms = system_ms();
        let from_ms = to_ms.saturating_sub(range_ms);
        let request = wire::GetSeriesRequest { subject, from_ms };
        let parts = self.local.all::<wire::Series>(&broker_groups, &request).await?;
        let spans: Vec<_> = parts.found.iter().map(|(_, part)| part.spans.as_slice()).collect();
        let resampled = series::resample(&spans, from_ms, to_ms, kind);
        Ok(History { from_ms, to_ms, resampled, missing_broker_groups: parts.missing })
    }
}

/// The merged series of all broker groups that have responded.
struct History {
    from_ms: u64,
    to_ms: u64,
    resampled: Resampled,
    missing_broker_groups: Vec<wire::MissingBrokerGroup>,
}

impl History {
    fn into_traffic(self) -> wire::TrafficHistory {
        let Self { from_ms, to_ms, resampled, missing_broker_groups } = self;
        let sample = |(time_ms, rates): (u64, Option<[f64; 2]>)| wire::TrafficSample {
            time_ms,
            sent_per_second: rates.map(|[sent, _]| sent),
            received_per_second: rates.map(|[_, received]| received),
        };
        let samples = resampled.steps.into_iter().map(sample).collect();
        let step_ms = resampled.step_ms;
        wire::TrafficHistory { samples, from_ms, to_ms, step_ms, missing_broker_groups }
    }

    fn into_lag(self) -> wire::LagHistory {
        let Self { from_ms, to_ms, resampled, missing_broker_groups } = self;
        let sample = |(time_ms, lag): (u64, Option<[f64; 2]>)| wire::LagSample {
            time_ms,
            lag_count: lag.map(|[count, _]| count as u64),
            lag_ms: lag.map(|[_, age_ms]| age_ms as u64),
        };
        let samples = resampled.steps.into_iter().map(sample).collect();
        let step_ms = resampled.step_ms;
        wire::LagHistory { samples, from_ms, to_ms, step_ms, missing_broker_groups }
    }
}
