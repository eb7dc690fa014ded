//! Gauges that are computed from the node's state on each scrape.
//!
//! Every node reports its process, Raft, storage and connection gauges. Only the leader reports
//! consumer lag and the pending delayed and half messages. The lock on the in-memory state is never
//! held while the state store is read from disk.
//!
//! Counters and histograms are not computed here, but recorded where the events occur.

mod lag;
mod timers;

use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

pub use self::timers::TimerCache;
use crate::admission::disk;
use crate::metrics::{MetricsPage, SERIES_MAX};
use crate::node::Node;

/// Renders all series except those in the `metrics` crate's global recorder, in the Prometheus text
/// format. Blocks on reads of the state store.
///
/// # Panics
/// Panics if `broker_group` lacks the status of `node`. A node always includes its own status.
pub fn collect(
    node: &Node,
    broker_group: &wire::ClusterStatusResponse,
    timers: &mut TimerCache,
) -> String {
    let mut page = MetricsPage::new(&node.config.metric_labels(), &node.rocketmq_labels());
    let local = broker_group.members.iter().find(|member| member.node_id == node.config.node_id);
    let status = local.and_then(|member| member.status.as_ref());
    let status = status.expect("a node includes its own status");
    write_problems(&broker_group.problems, &mut page);
    write_process(node, status, &mut page);
    write_raft(node, status, &mut page);
    write_storage(node, status, &mut page);
    write_lite_topics(node, &mut page);
    write_connections(node, &mut page);
    node.counters.write(&node.state, &mut page);
    // All replicas hold the same messages. Only the leader reports these gauges, so that a sum over
    // all nodes counts each message once.
    if node.leading_term().is_some() {
        lag::write(node, &mut page);
        write_topic_sizes(node, &mut page);
        write_teams(node, &mut page);
        write_broker_groups(node, &mut page);
        timers::write(node, timers, &mut page);
    }
    page.into_text()
}

/// Returns the gauge that reports whether a page lacks the series with names.
pub fn anonymity(node: &Node, is_anonymous: bool) -> String {
    let mut page = MetricsPage::new(&node.config.metric_labels(), &[]);
    page.add_gauge("raftmq_metrics_anonymous", &[], is_anonymous.into());
    page.into_text()
}

fn write_problems(problems: &[wire::Problem], page: &mut MetricsPage) {
    for problem in problems {
        let kind = problem.kind().label();
        let severity = problem.severity().label();
        let labels = [("kind", &*kind), ("severity", &*severity), ("subject", &*problem.subject)];
        page.add_gauge("raftmq_problem", &labels, 1);
    }
}

fn write_process(node: &Node, status: &wire::NodeStatusResponse, page: &mut MetricsPage) {
    page.add_gauge("raftmq_build_info", &[("version", &status.version)], 1);
    page.add_gauge("raftmq_uptime_seconds", &[], node.clients.uptime().as_secs());
    let time_seconds = raftmq_raft_store::clock::system_ms() as f64 / 1e3;
    page.add_sample(("raftmq_time_seconds", "gauge"), "", &[], time_seconds);
    page.add_gauge("raftmq_ready", &[], status.not_ready.is_empty().into());
    let components = [
        ("requests", node.memory.request_bytes() as u64),
        ("responses", node.memory.response_bytes() as u64),
        ("clients", node.clients.bytes() as u64),
        ("filters", node.memory.state.filter_bytes() as u64),
    ];
    for (component, bytes) in components.into_iter().chain(node.raft.memory_usage()) {
        page.add_gauge("raftmq_memory_bytes", &[("component", component)], bytes);
    }
    let waiting = node.proposer.waiting_count() as u64;
    page.add_gauge("rocketmq_processor_watermark", &[("processor", "send")], waiting);
    page.add_gauge("rocketmq_broker_permission", &[], 6);
    // There is no separate proxy: every broker serves gRPC clients directly.
    page.add_gauge("rocketmq_proxy_up", &[("proxy_mode", "local")], 1);
    // There is no revive step: a message is visible again as soon as its invisible time expires.
    page.add_gauge("rocketmq_pop_revive_lag_milliseconds", &[], 0);
    page.add_gauge("rocketmq_pop_revive_latency_milliseconds", &[], 0);
}

fn write_raft(node: &Node, status: &wire::NodeStatusResponse, page: &mut MetricsPage) {
    page.add_gauge("raftmq_raft_term", &[], status.term);
    page.add_gauge("raftmq_raft_leader_id", &[], status.leader_id);
    page.add_gauge("raftmq_raft_is_leader", &[], status.is_leader().into());
    page.add_gauge("raftmq_raft_last_log_index", &[], status.last_log_index);
    page.add_gauge("raftmq_raft_commit_index", &[], status.commit_index);
    page.add_gauge("raftmq_raft_applied_index", &[], status.applied_index);
    page.add_gauge("raftmq_raft_snapshot_index", &[], status.snapshot_index);
    let members = node.raft.members();
    let voters = members.iter().filter(|member| member.voter);
    let reachable = voters.clone().filter(|member| !member.unreachable).count();
    let voters = voters.count();
    page.add_gauge("raftmq_raft_voters", &[], voters as u64);
    if node.leading_term().is_some() {
        let survivable = reachable.saturating_sub(voters / 2 + 1);
        page.add_gauge("raftmq_raft_failure_tolerance", &[], survivable as u64);
    }
    // A draining broker group sends producers elsewhere before it is decommissioned. This gauge
    // lets alerts distinguish its later shutdown from an outage.
    page.add_gauge("raftmq_draining", &[], node.state.read().catalog.is_draining().into());
    for (follower, matched) in &status.matched_index {
        // A leader does not know the position of a follower that has not responded in its term.
        if *follower == status.node_id || *matched == 0 {
            continue;
        }
        let lag = status.last_log_index.saturating_sub(*matched);
        let follower = node.config.node_name(*follower);
        page.add_gauge("raftmq_raft_follower_lag", &[("follower", &follower)], lag);
    }
    page.add_gauge("raftmq_is_standby", &[], node.raft.is_standby().into());
    for standby in &status.standby_sites {
        let labels = [("site", standby.site.as_str())];
        page.add_gauge("raftmq_standby_up", &labels, (!standby.is_down).into());
        if let Some(entries) = standby.lag_entries {
            page.add_gauge("raftmq_standby_lag_entries", &labels, entries);
        }
        if let Some(lag_ms) = standby.lag_ms {
            page.add_sample(
                ("raftmq_standby_lag_seconds", "gauge"),
                "",
                &labels,
                lag_ms as f64 / 1e3,
            );
        }
    }
}

fn write_broker_groups(node: &Node, page: &mut MetricsPage) {
    if node.is_in_cluster() {
        page.add_gauge("raftmq_catalog_revision", &[], node.catalog().version().revision);
        page.add_gauge("raftmq_catalog_is_owner", &[], node.owns_catalog().into());
    }
    let move_count = {
        let catalog = &node.state.read().catalog;
        catalog.moving_from(catalog.local_member_id, "").count()
    };
    page.add_gauge("raftmq_moves", &[], move_count as u64);
    page.add_gauge("raftmq_outbox_bytes", &[], node.state.read().outbox.bytes());
    page.add_gauge("raftmq_catalog_is_member", &[], node.is_in_cluster().into());
}

fn write_storage(node: &Node, status: &wire::NodeStatusResponse, page: &mut MetricsPage) {
    page.add_gauge("raftmq_log_start_index", &[], status.message_first_index);
    page.add_gauge("raftmq_log_bytes", &[], status.log_bytes);
    page.add_gauge("raftmq_disk_free_bytes", &[], status.disk_free_bytes);
    page.add_gauge("raftmq_disk_total_bytes", &[], status.disk_total_bytes);
    page.add_gauge("raftmq_disk_reserve_bytes", &[], disk::reserve_bytes(status.disk_total_bytes));
    let lost_messages = node.state.read().lost_messages;
    page.add_sample(("raftmq_lost_messages_total", "counter"), "", &[], lost_messages);
    let (topic_count, group_count, oldest) = {
        let state = node.state.read();
        (state.topics.len(), state.groups.len(), state.oldest_message_at())
    };
    if let Some(begun_at) = node.backup_begun_at() {
        let age_s = node.wall_time().ms_since(begun_at) / 1000;
        page.add_gauge("raftmq_backup_age_seconds", &[], age_s);
    }
    page.add_gauge("rocketmq_topic_number", &[], topic_count as u64);
    page.add_gauge("rocketmq_consumer_group_number", &[], group_count as u64);
    let log = node.raft.log();
    let local = [("storage_type", "local"), ("storage_medium", "disk")];
    // The log has grown since `status` was read, because a scrape can wait for a peer.
    let unapplied_bytes = log.bytes_after(node.applied_index()) as u64;
    page.add_gauge("raftmq_clock_jump_seconds", &[], node.unconfirmed_jump_ms() / 1000);
    let age_ms = if oldest > LogTime(0) { node.age_ms(oldest, node.log_time()) } else { 0 };
    page.add_gauge("rocketmq_storage_size_bytes", &local, status.log_bytes);
    page.add_gauge("rocketmq_storage_flush_behind_bytes", &local, log.unflushed_bytes() as u64);
    page.add_gauge("rocketmq_storage_dispatch_behind_bytes", &local, unapplied_bytes);
    page.add_gauge("rocketmq_storage_message_reserve_time_milliseconds", &local, age_ms);
}

fn write_lite_topics(node: &Node, page: &mut MetricsPage) {
    let lite = node.state.filter_map_topics(|topic| {
        let is_listed = topic.is_lite() && topic.is_local();
        is_listed.then(|| (topic.record.clone(), topic.lite.len() as u64))
    });
    page.set_truncated("raftmq_lite_topics", lite.len() > SERIES_MAX);
    for (topic, count) in lite.into_iter().take(SERIES_MAX) {
        page.add_gauge("raftmq_lite_topics", &[("topic", &topic.name)], count);
    }
}

/// Writes the sizes of the largest topics.
fn write_topic_sizes(node: &Node, page: &mut MetricsPage) {
    let mut topics = node.state.filter_map_topics(|topic| {
        (topic.stored_bytes() > 0).then(|| (topic.record.clone(), topic.stored_bytes()))
    });
    topics.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    page.set_truncated("raftmq_topic_stored_bytes", topics.len() > SERIES_MAX);
    for (topic, bytes) in topics.into_iter().take(SERIES_MAX) {
        page.add_gauge("raftmq_topic_stored_bytes", &[("topic", &topic.name)], bytes);
    }
}

/// Writes what each team uses, and its limits. The label `resource` is the name of the limit without `max_`.
fn write_teams(node: &Node, page: &mut MetricsPage) {
    let acl = node.acl.borrow().clone();
    for team in acl.teams() {
        let status = node.state.read().team_status(team);
        let topic_ids: Vec<_> =
            node.state.read().topics_with_prefix(&team.prefix).map(|topic| topic.id()).collect();
        let sent_bytes: f64 = topic_ids.into_iter().map(|id| node.throughput.sent_bytes(id)).sum();
        let resources = [
            ("stored_bytes", status.stored_bytes, team.stored_bytes_max),
            ("send_bytes_rate", (sent_bytes / 60.0) as u64, team.send_bytes_rate_max.into()),
            ("topics", status.topic_count.into(), team.topics_max.into()),
            ("queues", status.queue_count.into(), team.queues_max.into()),
        ];
        for (resource, used, max) in resources {
            let labels = [("team", team.name.as_str()), ("resource", resource)];
            page.add_gauge("raftmq_team_usage", &labels, used);
            if max > 0 {
                page.add_gauge("raftmq_team_limit", &labels, max);
            }
        }
    }
}

fn write_connections(node: &Node, page: &mut MetricsPage) {
    let mut consumers = Vec::new();
    for ((group, language, protocol), count) in node.clients.connection_counts() {
        if group.is_empty() {
            let labels = [("language", language.as_str()), ("protocol_type", protocol.as_str())];
            page.add_gauge("rocketmq_producer_connections", &labels, count as u64);
        } else {
            consumers.push(((group, language, protocol), count as u64));
        }
    }
    // Clients may report consumer groups that do not exist, which must not create series.
    consumers.retain(|((group, ..), _)| node.state.read().group(group).is_some());
    page.set_truncated("rocketmq_consumer_connections", consumers.len() > SERIES_MAX);
    for ((group, language, protocol), count) in consumers.into_iter().take(SERIES_MAX) {
        let labels = [
            ("consumer_group", group.as_str()),
            ("language", language.as_str()),
            ("protocol_type", protocol.as_str()),
            ("is_system", "false"),
        ];
        page.add_gauge("rocketmq_consumer_connections", &labels, count);
    }
}
