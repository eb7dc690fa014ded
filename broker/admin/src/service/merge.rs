//! The functions that the `across` clauses of the request table name. A scope function returns the
//! broker groups that a request covers, and a merge function combines their responses.

use std::cmp::Reverse;

use prost::Message;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

use super::fan_out::{Parts, combine};
use crate::handlers;
use crate::handlers::scan::{Cursor, PAGE_BYTES_MAX};

/// The broker groups that a request covers if its caller has not selected one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The broker group of the receiving node.
    Local,
    All,
    /// `All` for the HTTP API, and `Local` on the admin port, where tools compare the views of
    /// individual nodes.
    AllOverHttp,
    /// The first broker group that has the resource.
    Owner,
    /// The only broker group. If there are several, the request is rejected for the given reason.
    Single(&'static str),
    /// `Single` for a topic that all broker groups store, and `All` for any other topic.
    SingleIfShared(&'static str),
}

type Merged<A> = Result<A, Status>;

pub(super) fn all<R>(_: &R) -> Scope {
    Scope::All
}

pub(super) fn all_over_http<R>(_: &R) -> Scope {
    Scope::AllOverHttp
}

/// A preview covers all broker groups, and so does a change to a topic that each has for itself.
fn topic_change_scope(name: &str, is_preview: bool) -> Scope {
    if is_preview || !handlers::topics::is_catalog_topic(name) { Scope::All } else { Scope::Local }
}

pub(super) fn update_topic_scope(request: &wire::UpdateTopicRequest) -> Scope {
    topic_change_scope(&request.name, handlers::topics::is_update_preview(request))
}

pub(super) fn delete_topic_scope(request: &wire::DeleteTopicRequest) -> Scope {
    topic_change_scope(&request.name, !request.execute)
}

/// Each broker group has its own retry and dead-letter topics.
pub(super) fn undelete_topic_scope(request: &wire::UndeleteTopicRequest) -> Scope {
    if names::is_broker_managed_topic(&request.name) { Scope::All } else { Scope::Owner }
}

pub(super) fn delete_group_scope(request: &wire::DeleteGroupRequest) -> Scope {
    if request.execute { Scope::Local } else { Scope::All }
}

/// A new retention also affects deleted topics, which only their own broker groups know.
pub(super) fn update_settings_scope(request: &wire::UpdateClusterSettingsRequest) -> Scope {
    let has_retention = request.settings.as_ref().is_some_and(|new| new.retention_ms.is_some());
    if has_retention && !request.execute { Scope::All } else { Scope::Local }
}

pub(super) fn dead_letters_scope(request: &wire::DeadLettersRequest) -> Scope {
    if request.from_offset == 0 && request.to_offset.is_none() && request.offsets.is_empty() {
        Scope::All
    } else {
        Scope::Single("the offsets of dead letters are specific to a broker group")
    }
}

pub(super) fn reset_scope(request: &wire::ResetOffsetRequest) -> Scope {
    match request.to {
        Some(To::Offset(_)) => offset_scope(request),
        _ => Scope::All,
    }
}

pub(super) fn offset_scope<R>(_: &R) -> Scope {
    Scope::SingleIfShared("an offset is specific to a broker group")
}

pub(super) fn drain_scope(request: &wire::DrainBrokerGroupRequest) -> Scope {
    if request.forget.is_empty() {
        Scope::Single("a drain applies to one broker group")
    } else {
        Scope::Local
    }
}

/// Returns the error for a request that needs a broker group to be selected because of `reason`.
pub(super) fn selection_required(reason: &str) -> Status {
    Status::invalid_argument(format!(
        "{reason}; select one with --broker-group, or with `broker_group` in the HTTP API"
    ))
}

/// Returns the first response, for a type that cannot name missing broker groups.
pub(super) fn any<R, A: Default>(_: &R, parts: Parts<A>) -> Merged<A> {
    match parts.reduce(|_, _| ()) {
        (first, missing) if missing.is_empty() => Ok(first),
        (_, missing) => Err(Status::unknown(format!(
            "the change was applied, except in broker group {}: {}",
            missing[0].name, missing[0].reason
        ))),
    }
}

pub(super) fn teams(
    _: &wire::ListTeamsRequest,
    parts: Parts<wire::ListTeamsResponse>,
) -> Merged<wire::ListTeamsResponse> {
    let (mut sum, missing_broker_groups) = parts.reduce(|sum, part| sum.teams.extend(part.teams));
    combine(
        &mut sum.teams,
        |status| status.team.as_ref().map(|team| team.name.clone()),
        |first, other| first.stored_bytes = first.stored_bytes.max(other.stored_bytes),
    );
    Ok(wire::ListTeamsResponse { missing_broker_groups, ..sum })
}

pub(super) fn audit(
    request: &wire::SearchAuditRequest,
    parts: Parts<wire::SearchAuditResponse>,
) -> Merged<wire::SearchAuditResponse> {
    let mut cursor = Cursor::parse(&request.cursor)?;
    parts.found.iter().try_for_each(|(name, part)| cursor.update(name, &part.cursor))?;
    let (mut sum, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.events.extend(part.events);
        sum.has_more |= part.has_more;
    });
    sum.events
        .sort_by_key(|event| if request.oldest_first { event.time_ms } else { !event.time_ms });
    Ok(wire::SearchAuditResponse { cursor: cursor.to_string(), missing_broker_groups, ..sum })
}

pub(super) fn exported(
    request: &wire::ExportMessagesRequest,
    parts: Parts<wire::ExportMessagesResponse>,
) -> Merged<wire::ExportMessagesResponse> {
    let mut cursor = Cursor::parse(request.scan.as_ref().map_or("", |scan| &scan.cursor))?;
    let mut sum = wire::ExportMessagesResponse::default();
    let mut scan = wire::ScanProgress::default();
    for (name, part) in parts.found {
        let progress = part.scan.unwrap_or_default();
        cursor.update(&name, &progress.cursor)?;
        scan.scanned_count += progress.scanned_count;
        scan.remaining_count += progress.remaining_count;
        scan.deleted_count += progress.deleted_count;
        sum.end_ms = sum.end_ms.max(part.end_ms);
        let label = |message| wire::ExportedMessage { broker_group: name.clone(), ..message };
        sum.messages.extend(part.messages.into_iter().map(label));
    }
    let scan = Some(wire::ScanProgress { cursor: cursor.to_string(), ..scan });
    Ok(wire::ExportMessagesResponse { scan, missing_broker_groups: parts.missing, ..sum })
}

pub(super) fn clients(
    request: &wire::ListClientsRequest,
    parts: Parts<wire::ListClientsResponse>,
) -> Merged<wire::ListClientsResponse> {
    let (listed, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.clients.extend(part.clients);
        sum.nodes.extend(part.nodes);
        if sum.next.is_empty() {
            sum.next = part.next;
        }
    });
    handlers::clients::into_page(
        request,
        wire::ListClientsResponse { missing_broker_groups, ..listed },
    )
}

pub(super) fn disconnected(
    _: &wire::DisconnectClientRequest,
    parts: Parts<wire::DisconnectClientResponse>,
) -> Merged<wire::DisconnectClientResponse> {
    let (mut sum, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.connections.extend(part.connections);
        sum.missing_nodes.extend(part.missing_nodes);
    });
    sum.connections.sort_by(|left, right| left.node.cmp(&right.node));
    Ok(wire::DisconnectClientResponse { missing_broker_groups, ..sum })
}

/// Keeps the highest count, because each broker group counts all topics of the catalog. A missing
/// broker group is ignored, so that the retention can be extended during an outage.
pub(super) fn update_settings(
    _: &wire::UpdateClusterSettingsRequest,
    parts: Parts<wire::UpdateClusterSettingsResponse>,
) -> Merged<wire::UpdateClusterSettingsResponse> {
    let (merged, _missing) = parts.reduce(|merged, part| {
        merged.exposed_topic_count = merged.exposed_topic_count.max(part.exposed_topic_count);
    });
    Ok(merged)
}

fn add_topic(sum: &mut wire::Topic, part: wire::Topic) {
    sum.total_queue_count += part.total_queue_count;
    sum.stored_bytes += part.stored_bytes;
    sum.lite_topic_count += part.lite_topic_count;
}

fn add_impact(sum: &mut Option<wire::Impact>, part: Option<wire::Impact>) {
    let Some(part) = part else { return };
    let sum = sum.get_or_insert_default();
    sum.message_count += part.message_count;
    sum.delayed_count += part.delayed_count;
    sum.transaction_count += part.transaction_count;
    sum.restorable_ms = sum.restorable_ms.max(part.restorable_ms);
    sum.is_truncated |= part.is_truncated;
    sum.loses_protection |= part.loses_protection;
    sum.kept_dead_letter_count += part.kept_dead_letter_count;
    sum.consumers.extend(part.consumers);
    combine_consumers(&mut sum.consumers);
}

/// Sums the rows that have the same consumer group and topic.
pub(super) fn combine_consumers(consumers: &mut Vec<wire::ConsumerImpact>) {
    let key = |consumer: &wire::ConsumerImpact| (consumer.group.clone(), consumer.topic.clone());
    combine(consumers, key, |sum, part| {
        sum.unconsumed_count += part.unconsumed_count;
        sum.offset_count += part.offset_count;
        sum.is_upper_bound |= part.is_upper_bound;
    });
}

/// Keeps the first of two texts that is not empty.
fn first_text(sum: &mut String, part: String) {
    if sum.is_empty() {
        *sum = part;
    }
}

/// Prefixes a text that is not empty with the broker group that it applies to.
fn label_text(text: &mut String, broker_group: &str) {
    if !text.is_empty() {
        *text = format!("broker group {broker_group}: {text}");
    }
}

fn sort_unique(names: &mut Vec<String>) {
    names.sort_unstable();
    names.dedup();
}

/// Defines a merge function. It sets the `broker_group` of the items of the list in `label`, adds
/// each response to the first with `add`, runs `finish`, and names the missing broker groups.
macro_rules! merge {
    (
        $name:ident($request:tt: $request_type:ident) -> $response:ident
        $(, label $list:ident)?,
        add |$sum:tt, $part:tt| $add:expr
        $(, finish |$merged:ident| $finish:expr)? $(,)?
    ) => {
        pub(super) fn $name(
            $request: &wire::$request_type,
            parts: Parts<wire::$response>,
        ) -> Merged<wire::$response> {
            $(let parts = parts.label(|part, name| {
                for item in &mut part.$list {
                    name.clone_into(&mut item.broker_group);
                }
            });)?
            let (mut merged, missing) = parts.reduce(|$sum, $part| $add);
            merged.missing_broker_groups = missing;
            $(let $merged = &mut merged; $finish;)?
            Ok(merged)
        }
    };
}

merge! {
    update_topic(_: UpdateTopicRequest) -> UpdateTopicResponse,
    add |sum, part| add_impact(&mut sum.impact, part.impact),
}

merge! {
    delete_topic(_: DeleteTopicRequest) -> DeleteTopicResponse,
    add |sum, part| add_impact(&mut sum.impact, part.impact),
}

merge! {
    purge_messages(_: PurgeMessagesRequest) -> PurgeMessagesResponse,
    add |sum, part| add_impact(&mut sum.impact, part.impact),
}

merge! {
    delete_group(_: DeleteGroupRequest) -> DeleteGroupResponse,
    add |sum, part| add_impact(&mut sum.impact, part.impact),
}

merge! {
    topics(_: ListTopicsRequest) -> ListTopicsResponse,
    add |sum, part| sum.topics.extend(part.topics),
    finish |merged| combine(&mut merged.topics, |topic| topic.name.clone(), add_topic),
}

merge! {
    deleted_topics(_: ListDeletedTopicsRequest) -> ListDeletedTopicsResponse,
    add |sum, part| sum.topics.extend(part.topics),
    finish |merged| {
        combine(&mut merged.topics, |topic| (topic.name.clone(), topic.id.clone()), |sum, part| {
            sum.stored_bytes += part.stored_bytes;
            sum.purged_ms = sum.purged_ms.min(part.purged_ms);
        });
        merged.topics.sort_by_key(|topic| Reverse(topic.deleted_ms));
    },
}

pub(super) fn topic(
    _: &wire::DescribeTopicRequest,
    parts: Parts<wire::DescribeTopicResponse>,
) -> Merged<wire::DescribeTopicResponse> {
    let parts = parts.label(|part, name| {
        label_text(&mut part.block_reason, name);
        for queue in &mut part.queues {
            name.clone_into(&mut queue.broker_group);
        }
    });
    let (mut merged, missing_broker_groups) = parts.reduce(|sum, part| {
        add_topic(sum.topic.get_or_insert_default(), part.topic.unwrap_or_default());
        sum.queues.extend(part.queues);
        sum.groups.extend(part.groups);
        sum.unconsumed_bytes += part.unconsumed_bytes;
        sum.sent_bytes_per_second += part.sent_bytes_per_second;
        sum.received_bytes_per_second += part.received_bytes_per_second;
        sum.is_full |= part.is_full;
        sum.is_moving |= part.is_moving;
        first_text(&mut sum.block_reason, part.block_reason);
    });
    sort_unique(&mut merged.groups);
    Ok(wire::DescribeTopicResponse { missing_broker_groups, ..merged })
}

merge! {
    lite_topics(_: ListLiteTopicsRequest) -> ListLiteTopicsResponse, label lite_topics,
    add |sum, part| {
        sum.lite_topics.extend(part.lite_topics);
        sum.total_count += part.total_count;
        first_text(&mut sum.next_name, part.next_name);
    },
}

merge! {
    storage(_: DescribeStorageRequest) -> DescribeStorageResponse,
    add |sum, part| sum.broker_groups.extend(part.broker_groups),
}

merge! {
    groups(_: ListGroupsRequest) -> ListGroupsResponse,
    add |sum, part| {
        sum.groups.extend(part.groups);
        sum.lags.extend(part.lags);
    },
    finish |merged| {
        combine(&mut merged.groups, |group| group.name.clone(), |_, _| ());
        combine(&mut merged.lags, |lag| lag.group.clone(), |sum, part| {
            sum.lag_count += part.lag_count;
        });
    },
}

pub(super) fn group(
    _: &wire::DescribeGroupRequest,
    parts: Parts<wire::DescribeGroupResponse>,
) -> Merged<wire::DescribeGroupResponse> {
    let parts = parts.label(|part, name| {
        label_text(&mut part.block_reason, name);
        for queue in &mut part.progress {
            name.clone_into(&mut queue.broker_group);
        }
    });
    let (mut merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.progress.extend(part.progress);
        sum.clients.extend(part.clients);
        sum.filters.extend(part.filters);
        sum.expired.extend(part.expired);
        sum.unreadable_topics.extend(part.unreadable_topics);
        sum.dead_lettered_count += part.dead_lettered_count;
        first_text(&mut sum.block_reason, part.block_reason);
    });
    merged.progress.sort_by(|left, right| left.topic.cmp(&right.topic));
    // A client connects to every broker group, so it appears in several responses.
    combine(&mut merged.clients, |client| client.client_id.clone(), add_client);
    combine(
        &mut merged.filters,
        |filters| filters.topic.clone(),
        |sum, part| {
            sum.expressions.extend(part.expressions);
            sort_unique(&mut sum.expressions);
        },
    );
    combine(
        &mut merged.expired,
        |expired| expired.topic.clone(),
        |sum, part| {
            sum.count += part.count;
            sum.last_ms_ago = sum.last_ms_ago.min(part.last_ms_ago);
        },
    );
    sort_unique(&mut merged.unreadable_topics);
    merged.total = Some(wire::ConsumerLag::total(&merged.progress));
    Ok(wire::DescribeGroupResponse { missing_broker_groups, ..merged })
}

fn add_client(sum: &mut wire::GroupClient, part: wire::GroupClient) {
    sum.last_seen_ms_ago = sum.last_seen_ms_ago.min(part.last_seen_ms_ago);
    sum.alive |= part.alive;
    sum.kept_count += part.kept_count;
    if sum.process_addresses.len() < part.process_addresses.len() {
        sum.process_addresses = part.process_addresses;
    }
}

merge! {
    reset(_: ResetOffsetRequest) -> ResetOffsetResponse, label queues,
    add |sum, part| {
        sum.queues.extend(part.queues);
        sum.replayed_count += part.replayed_count;
        sum.discarded_retry_count += part.discarded_retry_count;
        sum.is_upper_bound |= part.is_upper_bound;
        sum.skipped_count += part.skipped_count;
    },
}

merge! {
    subscriptions(_: ListSubscriptionsRequest) -> ListSubscriptionsResponse,
    add |sum, part| sum.subscriptions.extend(part.subscriptions),
    finish |merged| combine(&mut merged.subscriptions, handlers::subscriptions::sort_key, |sum, part| {
        sum.start = sum.start.into_iter().chain(part.start).min_by_key(|start| start.timestamp_ms);
        sum.lag_count += part.lag_count;
        sum.lag_ms = sum.lag_ms.max(part.lag_ms);
        sum.inflight_count += part.inflight_count;
        sum.retry_count += part.retry_count;
    }),
}

merge! {
    create_subscription(_: CreateSubscriptionRequest) -> CreateSubscriptionResponse,
    add |_, _| (),
}

merge! {
    delete_subscription(_: DeleteSubscriptionRequest) -> DeleteSubscriptionResponse,
    add |sum, part| {
        add_impact(&mut sum.impact, part.impact);
        sum.freed_count += part.freed_count;
        sum.freed_bytes += part.freed_bytes;
    },
}

merge! {
    forget_filters(_: ForgetFiltersRequest) -> ForgetFiltersResponse,
    add |sum, part| sum.filters.extend(part.filters),
    finish |merged| combine(&mut merged.filters, Clone::clone, |_, _| ()),
}

merge! {
    dead_letter_message(_: DeadLetterMessageRequest) -> DeadLetterMessageResponse,
    add |_, _| (),
}

merge! {
    dead_letter_queues(_: ListDeadLettersRequest) -> ListDeadLettersResponse,
    add |sum, part| sum.queues.extend(part.queues),
    finish |merged| combine(&mut merged.queues, |queue| queue.group.clone(), |sum, part| {
        sum.count += part.count;
        sum.is_group_deleted |= part.is_group_deleted;
        sum.oldest_stored_ms = sum.oldest_stored_ms.min(part.oldest_stored_ms);
        sum.newest_stored_ms = sum.newest_stored_ms.max(part.newest_stored_ms);
    }),
}

pub(super) fn dead_letters(
    _: &wire::DeadLettersRequest,
    parts: Parts<wire::DeadLettersResponse>,
) -> Merged<wire::DeadLettersResponse> {
    let parts = parts.label(|part, name| {
        part.next_offsets.extend(part.next_offset.map(|offset| (name.to_owned(), offset)));
    });
    let (merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.add_counts(&part);
        sum.executed |= part.executed;
        sum.unscanned_count += part.unscanned_count;
        sum.end_offsets.extend(part.end_offsets);
        // A caller that reads only this field must not conclude that it has seen the last page.
        sum.next_offset = sum.next_offset.or(part.next_offset);
        sum.next_offsets.extend(part.next_offsets);
    });
    Ok(wire::DeadLettersResponse { missing_broker_groups, ..merged })
}

merge! {
    transactions(request: ListTransactionsRequest) -> ListTransactionsResponse, label transactions,
    add |sum, part| {
        sum.transactions.extend(part.transactions);
        sum.total_count += part.total_count;
    },
    finish |merged| {
        let count = Some(request.count).filter(|count| *count > 0);
        merged.transactions.sort_by_key(|transaction| transaction.stored_ms);
        merged.transactions.truncate(count.unwrap_or(handlers::transactions::COUNT_DEFAULT) as usize);
    },
}

// A send that was retried may have stored its half message in several broker groups.
merge! { resolved(_: ResolveTransactionRequest) -> ResolveTransactionResponse, add |_, _| () }

pub(super) fn peeked(
    _: &wire::PeekMessagesRequest,
    parts: Parts<wire::PeekMessagesResponse>,
) -> Merged<wire::PeekMessagesResponse> {
    let parts =
        parts.label(|part, name| part.broker_groups = vec![name.to_owned(); part.messages.len()]);
    let (merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.attributes.extend(part.attributes);
        sum.messages.extend(part.messages);
        sum.broker_groups.extend(part.broker_groups);
    });
    handlers::check_response_size(merged.messages.iter().map(|message| message.body.len()).sum())?;
    Ok(wire::PeekMessagesResponse { missing_broker_groups, ..merged })
}

merge! {
    looked_up(request: FindMessagesRequest) -> FindMessagesResponse, label messages,
    add |sum, part| {
        sum.messages.extend(part.messages);
        sum.is_truncated |= part.is_truncated;
    },
    finish |merged| {
        merged.messages.sort_by_key(|found| Reverse(found.since_ms));
        merged.messages.truncate(request.count.max(1) as usize);
        if merged.messages.len() > 1 {
            handlers::check_response_size(merged.encoded_len())?;
        }
    },
}

pub(super) fn found(
    request: &wire::FindMessagesRequest,
    parts: Parts<wire::FindMessagesResponse>,
) -> Merged<wire::FindMessagesResponse> {
    match &request.by {
        Some(By::Scan(scan)) => scanned(scan, request.count.max(1) as usize, parts),
        _ => looked_up(request, parts),
    }
}

/// Merges the pages of a scan by store time. The page ends where the first broker group has stopped,
/// because that one may have further matches. The others continue at their first omitted message.
fn scanned(
    scan: &wire::Scan,
    count: usize,
    parts: Parts<wire::FindMessagesResponse>,
) -> Merged<wire::FindMessagesResponse> {
    // Increases in the direction of the scan.
    let rank = |time_ms: u64| if scan.oldest_first { time_ms } else { u64::MAX - time_ms };
    let mut messages = Vec::new();
    let mut stops = Vec::new();
    let mut horizon = (u64::MAX, false);
    for (name, part) in parts.found {
        let progress = part.scan.unwrap_or_default();
        if progress.remaining_count > 0 {
            horizon = horizon.min((rank(progress.next_ms), part.is_truncated));
        }
        messages.extend(part.messages.into_iter().map(|found| (stops.len(), found)));
        stops.push((name, progress));
    }
    messages.sort_by_key(|(_, found)| rank(found.since_ms));
    let mut bytes = 0;
    let fitting = messages.iter().take(count).enumerate().take_while(|(index, (_, found))| {
        bytes += found.encoded_len();
        *index == 0 || bytes <= PAGE_BYTES_MAX
    });
    let fitting = fitting.count();
    let in_order = messages.partition_point(|(_, found)| rank(found.since_ms) <= horizon.0);
    let is_truncated = horizon.1 && in_order <= fitting && in_order < count;
    for (part, omitted) in messages.split_off(fitting.min(in_order)).into_iter().rev() {
        let end_cursor = std::mem::take(&mut stops[part].1.end_cursor);
        stops[part].1 = wire::ScanProgress { end_cursor, ..omitted.before.unwrap_or_default() };
    }
    let mut cursor = Cursor::parse(&scan.cursor)?;
    let mut end_cursor = Cursor::default();
    let mut sum = wire::ScanProgress::default();
    for (name, stop) in &stops {
        cursor.update(name, &stop.cursor)?;
        end_cursor.update(name, &stop.end_cursor)?;
        if stop.remaining_count > 0
            && (sum.remaining_count == 0 || rank(stop.next_ms) < rank(sum.next_ms))
        {
            sum.next_ms = stop.next_ms;
        }
        sum.scanned_count += stop.scanned_count;
        sum.scanned_bytes += stop.scanned_bytes;
        sum.remaining_count += stop.remaining_count;
        sum.deleted_count += stop.deleted_count;
    }
    sum.cursor = cursor.to_string();
    sum.end_cursor = end_cursor.to_string();
    let label = |(part, found): (usize, wire::FoundMessage)| wire::FoundMessage {
        broker_group: stops[part].0.clone(),
        before: None,
        ..found
    };
    let messages = messages.into_iter().map(label).collect();
    let missing_broker_groups = parts.missing;
    Ok(wire::FindMessagesResponse {
        messages,
        is_truncated,
        scan: Some(sum),
        missing_broker_groups,
    })
}

pub(super) fn history(
    _: &wire::MessageHistoryRequest,
    parts: Parts<wire::MessageHistoryResponse>,
) -> Merged<wire::MessageHistoryResponse> {
    if parts.found.len() > 1 {
        return Err(selection_required("several broker groups have a message at this offset"));
    }
    let (history, missing_broker_groups) = parts.reduce(|_, _| ());
    Ok(wire::MessageHistoryResponse { missing_broker_groups, ..history })
}

pub(super) fn losses(
    _: &wire::ListLossesRequest,
    parts: Parts<wire::ListLossesResponse>,
) -> Merged<wire::ListLossesResponse> {
    let parts = parts.label(|part, name| {
        let own = wire::ListLossesResponse { broker_group: name.to_owned(), ..part.clone() };
        part.broker_groups = vec![own];
    });
    let (merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.unavailable.extend(part.unavailable);
        sum.accepted.extend(part.accepted);
        sum.lost_messages += part.lost_messages;
        sum.broker_groups.extend(part.broker_groups);
    });
    Ok(wire::ListLossesResponse { missing_broker_groups, ..merged })
}

/// Every broker group lists every move, but only its source knows the progress.
pub(super) fn moves(
    _: &wire::ListMovesRequest,
    parts: Parts<wire::ListMovesResponse>,
) -> Merged<wire::ListMovesResponse> {
    let (mut merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.moves.extend(part.moves);
        sum.move_count = sum.move_count.max(part.move_count);
        sum.draining_broker_groups.extend(part.draining_broker_groups);
    });
    combine(
        &mut merged.moves,
        |listed| (listed.topic.clone(), listed.source.clone()),
        |first, other| {
            if (other.phase, other.bytes) > (first.phase, first.bytes) {
                *first = other;
            }
        },
    );
    handlers::moves::keep_running_first(&mut merged.moves);
    merged.draining_broker_groups.sort();
    merged.draining_broker_groups.dedup();
    Ok(wire::ListMovesResponse { missing_broker_groups, ..merged })
}

merge! {
    status(_: ClusterStatusRequest) -> ClusterStatusResponse,
    add |sum, part| sum.other_broker_groups.push(part),
    finish |merged| {
        let statuses = std::iter::once(&*merged).chain(&merged.other_broker_groups);
        merged.problems = crate::problems::of_cluster(statuses, &merged.missing_broker_groups);
    },
}
