//! The permission table, shared by all protocols.
//!
//! The table maps gRPC method names, in `snake_case`, to the required actions.
//! `raftmq-remoting` maps each remoting request code to one of these methods. The topic and
//! consumer group to check are supplied where the request is handled; see [`super::access`].

use crate::request::RequestName;
use crate::request::RequestName::{Code, Method};
use raftmq_state::acl::Action;
use raftmq_state::acl::Action::{Create, Delete, Get, List, Pub, Sub, Update};

/// The permission that a request requires: any one of the listed actions on its topic, on its
/// consumer group and on the cluster. An empty list requires nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredPermission {
    pub(super) topic: &'static [Action],
    pub(super) group: &'static [Action],
    pub(super) cluster: &'static [Action],
    /// Whether the request is restricted to super users, regardless of policies.
    pub(super) super_user: bool,
}

/// The permission for requests that any authenticated user may make.
const ANY_USER: RequiredPermission =
    RequiredPermission { topic: &[], group: &[], cluster: &[], super_user: false };
const SUPER_USER: RequiredPermission = RequiredPermission { super_user: true, ..ANY_USER };

const fn topic(topic: &'static [Action]) -> RequiredPermission {
    RequiredPermission { topic, ..ANY_USER }
}

const fn group(group: &'static [Action]) -> RequiredPermission {
    RequiredPermission { group, ..ANY_USER }
}

/// Requires one of `actions` on both the topic and the consumer group, if the request names them.
const fn both(actions: &'static [Action]) -> RequiredPermission {
    RequiredPermission { topic: actions, group: actions, ..ANY_USER }
}

const fn cluster(cluster: &'static [Action]) -> RequiredPermission {
    RequiredPermission { cluster, ..ANY_USER }
}

impl RequestName {
    /// Consuming through a consumer group whose name the front end has derived, which needs no policy.
    pub const CONSUME_DERIVED: Self = Method("consume_derived");
    /// Committing a transaction whose deliveries stem from [`Self::CONSUME_DERIVED`].
    pub const COMMIT_DERIVED: Self = Method("commit_derived");

    /// Returns the required permission, or `None` if the method is not in the table. A test in
    /// `broker/remoting/src/connection.rs` checks that only unsupported requests lack an entry.
    pub fn lookup_permission(self) -> Option<RequiredPermission> {
        let (Method(method) | Code(_, method)) = self;
        Some(match method {
            "query_route" => topic(&[Pub, Sub, Get]),
            // Returns only addresses, which every name server already exposes.
            "list_broker_groups" => ANY_USER,
            // Only validates the syntax of a filter.
            "check_filter" => ANY_USER,
            // A client can terminate only itself.
            "notify_client_termination" => ANY_USER,
            "open_connection" => ANY_USER,
            // `Service::commit` authorizes each part of the transaction.
            "commit_transaction" | "commit_derived" => ANY_USER,
            "consume_derived" => topic(&[Sub]),

            "send_message" | "end_transaction" | "recall_message" => topic(&[Pub]),

            // The topics are the ones that the client publishes to and gets transaction checks for.
            "telemetry" => RequiredPermission { topic: &[Pub], ..group(&[Sub]) },
            // The topics are the subscriptions of a remoting consumer.
            "heartbeat" => both(&[Sub]),

            "query_assignment"
            | "receive_message"
            | "pull_message"
            | "ack_message"
            | "change_invisible_duration"
            | "forward_message_to_dead_letter_queue"
            | "sync_lite_subscription" => both(&[Sub]),
            "get_offset" | "query_offset" => both(&[Sub, Get]),
            "update_offset" => both(&[Sub, Update]),

            // These methods expose message contents.
            "peek_messages" | "find_messages" | "message_history" => both(&[Sub, Get]),
            // Delivers a message to any client that the request names.
            "consume_directly" => RequiredPermission { cluster: &[Update], ..both(&[Sub, Get]) },

            "create_topic" => topic(&[Create]),
            "update_topic" => topic(&[Update]),
            "delete_topic" | "undelete_topic" | "purge_messages" => topic(&[Delete]),
            // Decides a transaction of any producer, and must appear in the audit log.
            "resolve_transaction" => topic(&[Update]),
            "create_group" => group(&[Create]),
            "update_group" | "purge_dead_letters" => group(&[Update]),
            // Redriving sends dead letters back to their original topic. It requires `Pub`, because
            // the group's consumers can create dead letters with any content.
            "redrive_dead_letters" => RequiredPermission { topic: &[Pub], ..group(&[Update]) },
            "delete_group" => group(&[Delete]),
            "reset_offset" => both(&[Update]),
            // These change only the consumer group's own progress, like its consumers.
            "create_subscription" | "delete_subscription" | "dead_letter_message" => {
                RequiredPermission { topic: &[Sub, Update], ..group(&[Update]) }
            }

            "describe_topic" | "list_lite_topics" | "list_transactions" | "describe_group" => {
                both(&[Get])
            }
            // These responses contain only what the caller's `Visibility` includes.
            "list_topics" | "list_groups" | "list_dead_letters" | "list_moves" | "list_clients"
            | "list_subscriptions" | "get_overview" => ANY_USER,
            "list_all_configs" => cluster(&[List, Get]),
            "cluster_status"
            | "list_settings"
            | "get_cluster_settings"
            | "get_metrics"
            | "describe_storage"
            | "list_losses" => cluster(&[Get]),
            "transfer_leader" | "readmit_node" | "remove_node" | "trigger_snapshot"
            | "change_setting" | "transfer_catalog" | "drain_broker_group" | "move_topic"
            | "rebalance_cluster" | "disconnect_client" => cluster(&[Update]),

            "create_user" | "update_user" | "delete_user" | "list_users" | "update_policies" => {
                SUPER_USER
            }
            // These can disable access control, discard revocations or delete messages.
            "update_cluster_settings" | "promote_catalog" | "admit_broker_group" => SUPER_USER,
            // Gives up on log entries that no replica has, which deletes messages of any topic.
            "accept_loss" | "accept_clock_jump" => SUPER_USER,
            "undelete_quarantined_topic" => SUPER_USER,
            // Sets the fields of a message that otherwise only a front end derives.
            "send_stored_messages" => SUPER_USER,
            // Backups expose all data, including the secret keys of all users.
            "begin_backup" | "read_backup_file" | "read_backup_log" => SUPER_USER,
            "get_backup_position" | "record_backup" => SUPER_USER,

            _ => return None,
        })
    }

    /// Returns the required permission. Methods that are not in the table are restricted to super
    /// users.
    pub(super) fn required_permission(self) -> RequiredPermission {
        self.lookup_permission().unwrap_or(SUPER_USER)
    }

    /// Returns whether the request's permission lists no action other than `Get` or `List`, and is
    /// not restricted to super users. Without authentication, the console allows only such requests
    /// from other machines.
    pub fn reads_metadata_only(self) -> bool {
        let RequiredPermission { topic, group, cluster, super_user } = self.required_permission();
        let mut actions = [topic, group, cluster].into_iter().flatten();
        !super_user && actions.all(|action| matches!(action, Get | List))
    }

    /// Returns whether an operator needs the request to recover a detached broker group.
    pub(super) fn is_allowed_while_detached(self) -> bool {
        matches!(
            self,
            Self::Method(
                "cluster_status"
                    | "get_overview"
                    | "list_broker_groups"
                    | "list_settings"
                    | "list_losses"
                    | "get_metrics"
                    | "promote_catalog"
                    | "transfer_leader"
            )
        )
    }

    /// Returns whether the request modifies topics, groups or nodes, or is restricted to super
    /// users. These requests are written to the audit log.
    pub fn is_audited(self) -> bool {
        let RequiredPermission { topic, group, cluster, super_user } = self.required_permission();
        let mut actions = [topic, group, cluster].into_iter().flatten();
        super_user || actions.any(|action| matches!(action, Create | Update | Delete))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_method_of_a_grpc_service_has_a_permission() {
        let files = FileDescriptorSet::decode(raftmq_proto::DESCRIPTORS).unwrap().file;
        let services = files.iter().flat_map(|file| &file.service);
        let mut count = 0;
        for service in
            services.filter(|service| ["MessagingService", "Admin"].contains(&service.name()))
        {
            for method in &service.method {
                let mut name = String::new();
                for (index, letter) in method.name().char_indices() {
                    if letter.is_uppercase() && index > 0 {
                        name.push('_');
                    }
                    name.push(letter.to_ascii_lowercase());
                }
                assert!(
                    Method(name.leak()).lookup_permission().is_some(),
                    "{} has no entry",
                    method.name()
                );
                count += 1;
            }
        }
        assert!(count > 40, "only {count} methods");
    }

    #[test]
    fn metadata_reads_exclude_message_reads_and_changes() {
        for (method, expected) in [
            ("describe_group", true),
            ("list_dead_letters", true),
            ("peek_messages", false),
            ("create_topic", false),
            ("list_users", false),
            ("unknown", false),
        ] {
            assert_eq!(Method(method).reads_metadata_only(), expected, "{method}");
        }
    }
}
