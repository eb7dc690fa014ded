//! The help texts of the Prometheus metrics of brokers and name servers.

/// Returns the help text of the metric `name`, or `None` if there is no such metric.
pub fn get(name: &str) -> Option<&'static str> {
    ALL.iter().find(|(known, _)| *known == name).map(|(_, help)| *help)
}

/// The name and the help text of every metric, except for the standard `process_` metrics.
pub const ALL: &[(&str, &str)] = &[
    (
        "raftmq_accept_errors_total",
        "Failures to accept a connection, for example because no file descriptor is left.",
    ),
    (
        "raftmq_apply_seconds",
        "Time to apply one log entry, including the wait for readers of the state.",
    ),
    ("raftmq_backup_age_seconds", "Time since the last complete backup of the broker group began."),
    ("raftmq_build_info", "Always 1. The label has the version of the broker."),
    (
        "raftmq_catalog_is_member",
        "Whether the broker group of this leader is a member of a cluster.",
    ),
    ("raftmq_catalog_is_owner", "Whether the broker group of this leader owns the catalog."),
    ("raftmq_catalog_revision", "The revision of the catalog that this leader has applied."),
    ("raftmq_relocated_bytes_total", "Bytes that the cleaner copied to the end of the log."),
    (
        "raftmq_relocated_records_total",
        "Live records that the cleaner copied to the end of the log.",
    ),
    ("raftmq_certificate_expiry_seconds", "Expiry time of a certificate, as Unix time."),
    (
        "raftmq_checkpoint_seconds",
        "Time to write the write-back cache of the state store to RocksDB.",
    ),
    (
        "raftmq_clock_jump_seconds",
        "The unconfirmed jump of the clock by which retention is delayed.",
    ),
    ("raftmq_time_seconds", "The system clock of this node, as Unix time."),
    ("raftmq_commands_per_entry", "Commands batched per log entry."),
    ("raftmq_connections", "Open connections, by port and transport."),
    (
        "raftmq_connections_rejected_total",
        "Connections rejected or evicted because of a limit, a timeout or a failed handshake.",
    ),
    (
        "raftmq_delay_lateness_seconds",
        "Time from the due time of a delayed message until it was enqueued.",
    ),
    ("raftmq_disk_free_bytes", "Free space on the file system of the data directory."),
    ("raftmq_disk_reserve_bytes", "Free space below which the broker group rejects sends."),
    (
        "raftmq_leader_stalls_total",
        "Times that this node stepped down because a follower could commit much faster.",
    ),
    ("raftmq_disk_total_bytes", "Size of the file system of the data directory."),
    ("raftmq_draining", "Whether the broker group is being drained before its removal."),
    (
        "raftmq_dropped_log_lines_total",
        "Log lines dropped because standard error was not read fast enough.",
    ),
    (
        "raftmq_elections_on_broken_connection_total",
        "Elections started early because the leader refused connections.",
    ),
    (
        "raftmq_expired_unconsumed_messages_total",
        "Messages that retention deleted before the consumer group had consumed them.",
    ),
    ("raftmq_fetched_bytes_total", "Bytes of segments and snapshots fetched from peers."),
    (
        "raftmq_half_message_age_seconds",
        "Age of the oldest undecided transactional message of the topic.",
    ),
    (
        "raftmq_inflight_limit_reached_total",
        "Times that a queue delivered nothing because of a limit on in-flight messages.",
    ),
    ("raftmq_leader_changes_total", "Leadership changes seen by this node."),
    ("raftmq_lite_topics", "Lite topics of the parent topic."),
    ("raftmq_lite_topics_expired_total", "Lite topics deleted because they had expired."),
    ("raftmq_log_appended_bytes_total", "Bytes appended to the commit log."),
    ("raftmq_log_appends_per_flush", "Appends to the commit log batched per flush."),
    ("raftmq_log_bytes", "Size of the commit log on the local disk."),
    (
        "raftmq_log_corrupt_segments_total",
        "Segments of the commit log that were found corrupt or incomplete.",
    ),
    ("raftmq_log_flush_seconds", "Duration of one fdatasync call on the commit log."),
    (
        "raftmq_log_lost_total",
        "Times that this node found that it may have lost acknowledged log entries.",
    ),
    ("raftmq_log_start_index", "Index of the oldest log entry that is kept for its messages."),
    ("raftmq_log_oldest_unflushed_seconds", "Age of the oldest append that is not flushed yet."),
    (
        "raftmq_log_repaired_segments_total",
        "Segments of the commit log that were repaired from another copy.",
    ),
    ("raftmq_log_scrubbed_index", "Log index up to which the last scrub verified the checksums."),
    ("raftmq_log_segments_created_total", "Segments of the commit log that were created."),
    (
        "raftmq_lost_messages_total",
        "Messages removed because an operator accepted the loss of their log entries.",
    ),
    ("raftmq_move_copied_bytes_total", "Bytes that moves have copied to other broker groups."),
    ("raftmq_moves", "Topics that are moving out of the broker group, or wait for their turn."),
    ("raftmq_team_usage", "What a team uses of a resource."),
    ("raftmq_team_limit", "The limit of a team on a resource."),
    (
        "raftmq_dropped_audit_events_total",
        "Events that the audit trail lacks, because too many waited for a leader.",
    ),
    ("raftmq_memory_bytes", "Memory that a component of the broker uses."),
    (
        "raftmq_metrics_anonymous",
        "Whether this page lacks the series with names, because the scraper sent no `metrics_token`.",
    ),
    (
        "raftmq_skipped_messages_total",
        "Unconsumed messages and retries that an offset reset or the deletion of a subscription ended.",
    ),
    (
        "raftmq_metrics_truncated",
        "Whether the named metric is incomplete because it reached a limit.",
    ),
    ("raftmq_namesrv_broker_groups", "Broker groups whose leader has registered."),
    ("raftmq_namesrv_queries_total", "Client requests, by RPC and status code."),
    ("raftmq_namesrv_registrations_total", "Leader registrations (heartbeats), by result."),
    (
        "raftmq_namesrv_topics",
        "Topics summed over all registered broker groups; a topic counts once in each.",
    ),
    ("raftmq_problem", "Set to 1 for each current problem of the broker group of this node."),
    ("raftmq_raft_applied_index", "Index of the last log entry that this node has applied."),
    (
        "raftmq_raft_commit_index",
        "Index of the last log entry that this node knows to be committed.",
    ),
    (
        "raftmq_raft_failure_tolerance",
        "Further voters that can fail before the broker group loses its quorum.",
    ),
    (
        "raftmq_raft_follower_lag",
        "Log entries of the leader that the follower has not acknowledged.",
    ),
    ("raftmq_raft_is_leader", "Whether this node is the leader of its broker group."),
    ("raftmq_raft_last_log_index", "Index of the last entry in the log of this node."),
    ("raftmq_raft_leader_id", "Node ID of the leader, or 0 if this node knows none."),
    ("raftmq_raft_snapshot_index", "Index of the last log entry that the newest snapshot covers."),
    ("raftmq_raft_term", "Current Raft term of this node."),
    ("raftmq_raft_voters", "Voting members of the broker group."),
    (
        "raftmq_outbox_bytes",
        "Size of the transactional sends that are kept for other broker groups.",
    ),
    (
        "raftmq_discarded_sends_total",
        "Sends to a deleted temporary destination, or to a topic that was deleted after their commit.",
    ),
    ("raftmq_ready", "Whether this node is a voter or a standby that has caught up with a leader."),
    ("raftmq_is_standby", "Whether this node is in a standby site."),
    ("raftmq_standby_up", "Whether a node of the standby site follows this leader."),
    ("raftmq_standby_lag_entries", "Committed log entries that the standby site lacks."),
    (
        "raftmq_standby_lag_seconds",
        "Age of the oldest committed log entry that the standby site lacks.",
    ),
    ("raftmq_recalled_total", "Delayed messages recalled before their due time."),
    ("raftmq_deduplicated_messages_total", "Messages that were sent again and deduplicated."),
    (
        "raftmq_replicate_seconds",
        "Time from proposing a log entry until the leader has committed and applied it.",
    ),
    (
        "raftmq_requests_rejected_total",
        "Requests rejected by a limit, a full disk or access control, by cause.",
    ),
    (
        "raftmq_requests_without_leader_total",
        "Requests that failed because the broker group had no leader.",
    ),
    (
        "raftmq_retention_held_index",
        "Log index of the segment at which the cleaner waits because it is mostly live, or 0.",
    ),
    (
        "raftmq_snapshot_bytes",
        "Space that the snapshots of the state store take in addition to it.",
    ),
    ("raftmq_snapshots_built_total", "Snapshots that this node has built."),
    ("raftmq_snapshots_installed_total", "Snapshots that this node has received and installed."),
    (
        "raftmq_state_lock_seconds",
        "Time for which the state lock was held, by source file. Holds under 1 ms are omitted.",
    ),
    (
        "raftmq_state_rebuilds_total",
        "Times that this node began to rebuild its state from the snapshot of a peer.",
    ),
    ("raftmq_state_store_bytes", "Size of the state store on the local disk."),
    ("raftmq_tier_failures_total", "Failed operations on the object store of tiered storage."),
    ("raftmq_tier_read_bytes_total", "Bytes read from the object store of tiered storage."),
    ("raftmq_tier_written_bytes_total", "Bytes written to the object store of tiered storage."),
    ("raftmq_timer_lag_seconds", "Time by which the earliest pending timer is overdue."),
    (
        "raftmq_topic_stored_bytes",
        "Size of the topic's messages, including delayed and half messages.",
    ),
    ("raftmq_transaction_checks_total", "Checks of undecided transactions, by outcome."),
    (
        "raftmq_transactions_expired_total",
        "Transactions that stayed undecided after their last check.",
    ),
    ("raftmq_unreadable_messages_total", "Failures to read a stored message for a consumer."),
    ("raftmq_uptime_seconds", "Time since this node started."),
    ("rocketmq_broker_permission", "Always 6, which is RocketMQ's permission to read and write."),
    ("rocketmq_commit_messages_total", "Transactional messages that were committed."),
    ("rocketmq_consumer_connections", "Consumers connected to this node."),
    ("rocketmq_consumer_group_number", "Consumer groups in the broker group."),
    (
        "rocketmq_consumer_inflight_messages",
        "Messages delivered to the consumer group and not acknowledged yet.",
    ),
    (
        "rocketmq_consumer_lag_latency_milliseconds",
        "Age of the oldest message that the consumer group has not acknowledged.",
    ),
    (
        "rocketmq_consumer_lag_messages",
        "Ready, in-flight and retrying messages of the consumer group.",
    ),
    ("raftmq_consumer_retry_messages", "Messages that wait for a retry in the consumer group."),
    (
        "rocketmq_consumer_queueing_latency_milliseconds",
        "Age of the oldest message that is ready for the consumer group.",
    ),
    ("rocketmq_consumer_ready_messages", "Messages that wait for delivery to the consumer group."),
    ("rocketmq_half_messages", "Undecided transactional messages of the topic."),
    ("rocketmq_message_size", "Size of the stored messages, in bytes."),
    ("rocketmq_messages_in_total", "Messages stored in the topic."),
    ("rocketmq_messages_out_total", "Messages delivered to the consumer group."),
    ("rocketmq_pop_revive_lag_milliseconds", "Always 0, because redelivery has no revive step."),
    (
        "rocketmq_pop_revive_latency_milliseconds",
        "Always 0, because redelivery has no revive step.",
    ),
    ("rocketmq_processor_watermark", "Commands that wait to be appended to the log."),
    ("rocketmq_producer_connections", "Producers connected to this node."),
    ("rocketmq_proxy_up", "Always 1, because every broker serves gRPC clients itself."),
    ("rocketmq_rollback_messages_total", "Transactional messages that were rolled back."),
    (
        "rocketmq_rpc_latency_milliseconds",
        "Time to handle a client request, by protocol, request and response code.",
    ),
    (
        "rocketmq_send_to_dlq_messages_total",
        "Messages moved to the dead-letter queue of the consumer group.",
    ),
    (
        "rocketmq_storage_dispatch_behind_bytes",
        "Bytes of the commit log that this node has not applied yet.",
    ),
    (
        "rocketmq_storage_flush_behind_bytes",
        "Bytes of the commit log that this node has not flushed yet.",
    ),
    ("rocketmq_storage_message_reserve_time_milliseconds", "Age of the oldest stored message."),
    ("rocketmq_storage_size_bytes", "Size of the commit log on the local disk."),
    ("rocketmq_throughput_in_total", "Bytes of the messages stored in the topic."),
    ("rocketmq_throughput_out_total", "Bytes of the messages delivered to the consumer group."),
    ("rocketmq_timing_messages", "Delayed messages of the topic that are not due yet."),
    ("rocketmq_topic_number", "Topics in the broker group."),
];
