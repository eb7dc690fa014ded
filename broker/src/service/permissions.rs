//! Which permission each request needs: the one table for all protocols.
//!
//! What a request is about (its topic, its consumer group) is found where it is carried out: see [`super::access`]. Names of
//! methods are written as in Rust. A request of classic clients needs what the method needs that `remoting::permissions` names.

use crate::call::RequestName;
use crate::call::RequestName::Code;
use crate::call::RequestName::Method;
use crate::state::rules::Action;
use crate::state::rules::Action::Create;
use crate::state::rules::Action::Delete;
use crate::state::rules::Action::Get;
use crate::state::rules::Action::List;
use crate::state::rules::Action::Pub;
use crate::state::rules::Action::Sub;
use crate::state::rules::Action::Update;

/// What a user needs: one of the actions on the topic that a request names, one on the consumer group, and one on the
/// cluster. Where there are none, nothing is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Need {
    pub(super) topic: &'static [Action],
    pub(super) group: &'static [Action],
    pub(super) cluster: &'static [Action],
    /// Only super users may do it, whatever policies say.
    pub(super) super_user: bool,
}

/// Every user may do it.
const NOTHING: Need = Need { topic: &[], group: &[], cluster: &[], super_user: false };
const SUPER_USER: Need = Need { super_user: true, ..NOTHING };

const fn topic(topic: &'static [Action]) -> Need {
    Need { topic, ..NOTHING }
}

const fn group(group: &'static [Action]) -> Need {
    Need { group, ..NOTHING }
}

/// The same on the topic and on the consumer group, as far as a request names them.
const fn both(actions: &'static [Action]) -> Need {
    Need { topic: actions, group: actions, ..NOTHING }
}

const fn cluster(cluster: &'static [Action]) -> Need {
    Need { cluster, ..NOTHING }
}

impl RequestName {
    /// What it needs. `None`: it is not in the table. `broker/src/remoting/session.rs` tests that this is so only for what
    /// nobody answers.
    pub(crate) fn row(self) -> Option<Need> {
        let (Method(method) | Code(_, method)) = self;
        Some(match method {
            "query_route" => topic(&[Pub, Sub, Get]),
            // Addresses, which every name server tells.
            "list_broker_groups" => NOTHING,
            // Checks the syntax of a filter.
            "check_filter" => NOTHING,
            // A client speaks for itself only.
            "notify_client_termination" => NOTHING,

            "send_message" | "end_transaction" | "recall_message" => topic(&[Pub]),

            // Topics are those to which a client sends: the broker asks it about transactions there.
            "telemetry" => Need { topic: &[Pub], ..group(&[Sub]) },
            "heartbeat" => group(&[Sub]),

            "query_assignment"
            | "receive_message"
            | "pull_message"
            | "ack_message"
            | "change_invisible_duration"
            | "forward_message_to_dead_letter_queue"
            | "sync_lite_subscription" => both(&[Sub]),
            "get_offset" | "query_offset" => both(&[Sub, Get]),
            "update_offset" => both(&[Sub, Update]),

            // These show messages.
            "peek_messages" | "find_messages" | "message_history" => both(&[Sub, Get]),
            // Gives one to whatever client it names.
            "consume_directly" => Need { cluster: &[Update], ..both(&[Sub, Get]) },

            "create_topic" => topic(&[Create]),
            "update_topic" => topic(&[Update]),
            "delete_topic" | "undelete_topic" => topic(&[Delete]),
            "create_group" => group(&[Create]),
            "update_group" | "purge_dead_letters" => group(&[Update]),
            // It sends, and consumers of the group can make up dead letters.
            "redrive_dead_letters" => Need { topic: &[Pub], ..group(&[Update]) },
            "delete_group" => group(&[Delete]),
            "reset_offset" => both(&[Update]),

            "describe_topic" | "list_lite_topics" | "list_transactions" | "describe_group" => {
                both(&[Get])
            }
            "list_topics" | "list_groups" | "list_dead_letters" => cluster(&[List, Get]),
            "cluster_status" | "list_settings" | "list_losses" => cluster(&[Get]),
            "transfer_leader" | "add_node" | "remove_node" | "trigger_snapshot"
            | "change_setting" | "drain_broker_group" => cluster(&[Update]),

            "create_user" | "update_user" | "delete_user" | "list_users" | "update_policies" => {
                SUPER_USER
            }
            // It deletes messages of any topic.
            "accept_loss" => SUPER_USER,
            // These show everything, the secret keys of all users too.
            "begin_backup" | "read_backup_file" | "read_backup_log" | "note_backup" => SUPER_USER,

            _ => return None,
        })
    }

    /// The same. What is not in the table is for super users only.
    pub(super) fn need(self) -> Need {
        self.row().unwrap_or(SUPER_USER)
    }

    /// Whether it only tells names and figures: it shows no message, and changes nothing.
    pub(crate) fn tells_figures_only(self) -> bool {
        let Need { topic, group, cluster, super_user } = self.need();
        let mut actions = [topic, group, cluster].into_iter().flatten();
        !super_user && actions.all(|action| matches!(action, Get | List))
    }

    /// Whether it changes something about topics, groups or nodes, or is for super users: such requests are in the audit
    /// log.
    pub(crate) fn is_change(self) -> bool {
        let Need { topic, group, cluster, super_user } = self.need();
        let changes = |actions: &[Action]| {
            actions.iter().any(|action| matches!(action, Create | Update | Delete))
        };
        changes(topic) || changes(group) || changes(cluster) || super_user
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
        for service in services.filter(|it| ["MessagingService", "Admin"].contains(&it.name())) {
            for method in &service.method {
                let mut name = String::new();
                for (at, letter) in method.name().char_indices() {
                    if letter.is_uppercase() && at > 0 {
                        name.push('_');
                    }
                    name.push(letter.to_ascii_lowercase());
                }
                assert!(Method(name.leak()).row().is_some(), "{} has none", method.name());
                count += 1;
            }
        }
        assert!(count > 40, "only {count} methods");
    }

    #[test]
    fn figures_are_told_apart_from_messages_and_changes() {
        for (method, expected) in [
            ("describe_group", true),
            ("list_dead_letters", true),
            ("peek_messages", false),
            ("create_topic", false),
            ("list_users", false),
            ("unknown", false),
        ] {
            assert_eq!(Method(method).tells_figures_only(), expected, "{method}");
        }
    }
}
