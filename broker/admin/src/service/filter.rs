//! Removes from an admin response the names that its caller may not see.
//!
//! The node that executes a request filters its response, before the responses of several broker groups
//! are merged. A row of the request table compiles only if its response type has a rule here.

use raftmq_core::remote::visibility::Visibility;
use raftmq_proto::raftmq as wire;
use raftmq_proto::rpc::AnyValue;

use super::merge::combine_consumers;

/// The text that replaces a hidden value. It is not a valid name.
const HIDDEN: &str = "(hidden)";

/// A response, or a part of one.
pub(super) trait Filter: 'static {
    fn retain_visible(&mut self, visibility: &Visibility);
}

/// Filters a response of the type `A`.
pub(super) fn apply<A: Filter>(response: &mut AnyValue, visibility: &Visibility) {
    let response: &mut A = response.downcast_mut().expect("the response belongs to this request");
    response.retain_visible(visibility);
}

macro_rules! unfiltered {
    ($($response:ident,)+) => {
        $(impl Filter for wire::$response {
            fn retain_visible(&mut self, _: &Visibility) {}
        })+
    };
}

unfiltered! {
    // These responses concern only the resources of their request, or the addresses of brokers.
    Topic, ResetOffsetResponse, DeadLettersResponse, ResolveTransactionResponse,
    PeekMessagesResponse, ListClusterResponse, CreateSubscriptionResponse,
    DeleteSubscriptionResponse, ForgetFiltersResponse, DeadLetterMessageResponse,
    ExportMessagesResponse, ImportMessagesResponse,
    // The handler filters these responses.
    ListTransactionsResponse, ListClientsResponse, ListTeamsResponse, ListUsersResponse, User,
    DeleteUserResponse,
    // These responses need a super user or a permission on the cluster.
    ClusterStatusResponse, ListSettingsResponse,
    GetMetricsResponse, Setting, ClusterSettings, UpdateClusterSettingsResponse, CatalogStatus,
    PromoteCatalogResponse, AdmitBrokerGroupResponse, DrainBrokerGroupResponse, MovePlan,
    TransferLeaderResult, ReadmitNodeResponse, RemoveNodeResponse, TriggerSnapshotResponse,
    AcceptClockJumpResponse, ListLossesResponse, AcceptLossResponse, Team, DeleteTeamResponse,
    SearchAuditResponse, BackupPosition, RecordBackupResponse, DisconnectClientResponse,
    SwitchSiteResponse, Succession, ListUnshippedResponse,
}

impl<A: Filter> Filter for Option<A> {
    fn retain_visible(&mut self, visibility: &Visibility) {
        if let Some(part) = self {
            part.retain_visible(visibility);
        }
    }
}

impl Filter for wire::ListTopicsResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.topics.retain(|topic| visibility.sees_topic(&topic.name));
    }
}

impl Filter for wire::ListDeletedTopicsResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        // The policies of a topic do not cover the name of its quarantined copy.
        let is_quarantined = |name: &str| name.ends_with(raftmq_state::moves::QUARANTINE_SUFFIX);
        self.topics.retain(|topic| {
            visibility.sees_all_names()
                || !is_quarantined(&topic.name) && visibility.sees_topic(&topic.name)
        });
    }
}

impl Filter for wire::DescribeTopicResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.groups.retain(|group| visibility.sees_group(group));
    }
}

impl Filter for wire::DescribeStorageResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        for topic in self.broker_groups.iter_mut().flat_map(|storage| &mut storage.topics) {
            if !visibility.sees_topic(&topic.topic) {
                HIDDEN.clone_into(&mut topic.topic);
            }
            let groups = topic.holders.iter_mut().map(|holder| &mut holder.consumer_group);
            for group in groups.filter(|group| !group.is_empty() && !visibility.sees_group(group)) {
                HIDDEN.clone_into(group);
            }
        }
    }
}

impl Filter for wire::ListLiteTopicsResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        for lite in &mut self.lite_topics {
            lite.groups.retain(|progress| visibility.sees_group(&progress.group));
        }
    }
}

impl Filter for wire::ConsumerGroup {
    fn retain_visible(&mut self, visibility: &Visibility) {
        let Some(settings) = &mut self.settings else { return };
        settings.binding.take_if(|binding| !visibility.sees_topic(&binding.topic));
        settings
            .lite_bind_topic
            .take_if(|topic| !topic.is_empty() && !visibility.sees_topic(topic));
    }
}

impl Filter for wire::ListGroupsResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        let Self { groups, lags, missing_broker_groups: _ } = self;
        groups.retain(|group| visibility.sees_group(&group.name));
        for group in groups {
            group.retain_visible(visibility);
        }
        lags.retain(|lag| visibility.sees_group(&lag.group));
    }
}

impl Filter for wire::DescribeGroupResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.group.retain_visible(visibility);
        self.progress.retain(|queue| visibility.sees_topic(&queue.topic));
        self.filters.retain(|filters| visibility.sees_topic(&filters.topic));
        self.expired.retain(|expired| visibility.sees_topic(&expired.topic));
        self.unreadable_topics.retain(|topic| visibility.sees_topic(topic));
        self.total = Some(wire::ConsumerLag::total(&self.progress));
    }
}

impl Filter for wire::ListSubscriptionsResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.subscriptions.retain(|found| {
            visibility.sees_group(&found.group) && visibility.sees_topic(&found.topic)
        });
    }
}

impl Filter for wire::ListDeadLettersResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.queues.retain(|queue| visibility.sees_group(&queue.group));
    }
}

impl Filter for wire::FindMessagesResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        for found in &mut self.messages {
            found.groups.retain(|state| sees_step(visibility, &state.group, state.place.as_ref()));
            found.copies.retain(|place| visibility.sees_topic(&place.topic));
        }
    }
}

impl Filter for wire::MessageHistoryResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.events.retain(|event| sees_step(visibility, &event.group, event.place.as_ref()));
        self.outcomes.retain(|state| sees_step(visibility, &state.group, state.place.as_ref()));
        self.current.retain(|state| sees_step(visibility, &state.group, state.place.as_ref()));
    }
}

impl Filter for wire::ListMovesResponse {
    fn retain_visible(&mut self, _: &Visibility) {
        // The handler has selected the moves. The text of an error can name any resource.
        for listed in self.moves.iter_mut().filter(|listed| !listed.error.is_empty()) {
            HIDDEN.clone_into(&mut listed.error);
        }
        self.draining_broker_groups.clear();
    }
}

impl Filter for wire::Impact {
    fn retain_visible(&mut self, visibility: &Visibility) {
        // A preview must not understate a loss, so the hidden consumers are summed in one row.
        for consumer in &mut self.consumers {
            if !visibility.sees_group(&consumer.group) {
                HIDDEN.clone_into(&mut consumer.group);
            }
            if !visibility.sees_topic(&consumer.topic) {
                HIDDEN.clone_into(&mut consumer.topic);
            }
        }
        combine_consumers(&mut self.consumers);
    }
}

impl Filter for wire::UpdateTopicResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.impact.retain_visible(visibility);
    }
}

impl Filter for wire::DeleteTopicResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.impact.retain_visible(visibility);
    }
}

impl Filter for wire::PurgeMessagesResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.impact.retain_visible(visibility);
    }
}

impl Filter for wire::DeleteGroupResponse {
    fn retain_visible(&mut self, visibility: &Visibility) {
        self.impact.retain_visible(visibility);
    }
}

/// Returns whether the caller sees what happened to a message at `place`. `group` is empty if no
/// consumer group was involved.
fn sees_step(visibility: &Visibility, group: &str, place: Option<&wire::MessagePlace>) -> bool {
    (group.is_empty() || visibility.sees_group(group))
        && place.is_none_or(|place| visibility.sees_topic(&place.topic))
}
