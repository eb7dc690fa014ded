//! The definition of an operation, and the operations of producers and consumers, which all protocols share.
//!
//! `raftmq-admin` defines the admin operations in its request table. `raftmq-remoting` maps each request code to
//! an operation of either kind.

use raftmq_state::acl::Action;
use raftmq_state::acl::Action::{Create, Delete, Get, List, Pub, Sub, Update};

use super::{RequestName, Resources};

/// A kind of request, with the permission that it needs: any one of the listed actions on its topic, on its
/// consumer group and on the cluster. An empty list requires nothing.
#[derive(Debug)]
pub struct Operation {
    /// The name in the audit log and in metrics, which is that of the gRPC method in `snake_case`.
    pub name: &'static str,
    /// The actions on the request's topic, if it names one.
    pub topic: &'static [Action],
    /// The actions on the request's consumer group, if it names one.
    pub group: &'static [Action],
    /// The actions on the cluster.
    pub cluster: &'static [Action],
    /// Whether only super users may make the request, regardless of policies.
    pub needs_super_user: bool,
    /// Whether the administrators of a team may make such a request too. Its handler confines them to their team.
    pub allows_team_administrators: bool,
    /// Whether the request changes nothing, but the audit trail records it, because it reads message bodies or
    /// what only super users see.
    pub is_sensitive_read: bool,
    /// Whether the request also needs a credential from outside the catalog, because it can undo the revocation of
    /// its own user. That is the operator certificate, which the admin port requires.
    pub needs_operator_certificate: bool,
    /// Whether the request may create the first super user without authentication.
    pub creates_first_user: bool,
    /// Whether an operator needs the request to recover a detached broker group.
    pub is_allowed_while_detached: bool,
    /// Whether the request is meant for a node without a leader, which cannot confirm its copy of the user.
    pub works_without_leader: bool,
    /// Whether the front end has derived the name of the consumer group, which therefore needs no policy.
    pub has_derived_group: bool,
}

/// One permission that a request needs: that of an operation, on some resources.
pub type Permission<'a> = (&'static Operation, Resources<'a>);

impl Operation {
    /// Returns an operation that any authenticated user may make.
    pub const fn named(name: &'static str) -> Self {
        Self {
            name,
            topic: &[],
            group: &[],
            cluster: &[],
            needs_super_user: false,
            allows_team_administrators: false,
            is_sensitive_read: false,
            needs_operator_certificate: false,
            creates_first_user: false,
            is_allowed_while_detached: false,
            works_without_leader: false,
            has_derived_group: false,
        }
    }

    /// Returns the name of a request that has no remoting code.
    pub const fn request(&'static self) -> RequestName {
        RequestName { operation: self, code: None }
    }

    fn actions(&self) -> impl Iterator<Item = &Action> {
        [self.topic, self.group, self.cluster].into_iter().flatten()
    }

    /// Returns whether the operation needs no action other than `Get` or `List`, and no super user. Without
    /// authentication, the console allows only such requests from other machines.
    pub fn reads_metadata_only(&self) -> bool {
        !self.needs_super_user && self.actions().all(|action| matches!(action, Get | List))
    }

    /// Returns whether the operation modifies topics, groups or nodes, or is restricted to super users. These
    /// requests are written to the audit log.
    pub fn is_audited(&self) -> bool {
        self.needs_super_user
            || self.actions().any(|action| matches!(action, Create | Update | Delete))
    }
}

/// Defines an [`Operation`] for each row: its constant, its name, and the fields that differ from
/// [`Operation::named`].
#[macro_export]
macro_rules! operations {
    ($($(#[$about:meta])* $constant:ident = $name:ident { $($field:ident: $value:expr),* $(,)? })+) => {$(
        #[doc = concat!("The operation `", stringify!($name), "`.")]
        $(#[$about])*
        pub const $constant: &$crate::request::Operation = &$crate::request::Operation {
            $($field: $value,)*
            ..$crate::request::Operation::named(stringify!($name))
        };
    )+};
}

operations! {
    /// It stands for a request that is internal or not supported.
    UNKNOWN = unknown { needs_super_user: true }
    OPEN_CONNECTION = open_connection {}
    /// It only validates the syntax of a filter.
    CHECK_FILTER = check_filter {}
    /// A client can terminate only itself.
    NOTIFY_CLIENT_TERMINATION = notify_client_termination {}
    QUERY_ROUTE = query_route { topic: &[Pub, Sub, Get] }
    /// The topics are those that the client publishes to and gets transaction checks for.
    TELEMETRY = telemetry { topic: &[Pub], group: &[Sub] }
    /// The topics are the subscriptions of a remoting consumer.
    HEARTBEAT = heartbeat { topic: &[Sub], group: &[Sub] }

    SEND_MESSAGE = send_message { topic: &[Pub] }
    END_TRANSACTION = end_transaction { topic: &[Pub] }
    RECALL_MESSAGE = recall_message { topic: &[Pub] }
    /// It sets the fields of a message that otherwise only a front end derives.
    SEND_COPIES = send_copies { needs_super_user: true }
    /// A commit needs the permission of each of its parts.
    COMMIT_TRANSACTION = commit_transaction {}
    /// Its deliveries stem from [`CONSUME_DERIVED`].
    COMMIT_DERIVED = commit_derived { has_derived_group: true }

    CONSUME_DERIVED = consume_derived { topic: &[Sub], has_derived_group: true }
    QUERY_ASSIGNMENT = query_assignment { topic: &[Sub], group: &[Sub] }
    RECEIVE_MESSAGE = receive_message { topic: &[Sub], group: &[Sub] }
    PULL_MESSAGE = pull_message { topic: &[Sub], group: &[Sub] }
    ACK_MESSAGE = ack_message { topic: &[Sub], group: &[Sub] }
    CHANGE_INVISIBLE_DURATION = change_invisible_duration { topic: &[Sub], group: &[Sub] }
    FORWARD_MESSAGE_TO_DEAD_LETTER_QUEUE = forward_message_to_dead_letter_queue { topic: &[Sub], group: &[Sub] }
    SYNC_LITE_SUBSCRIPTION = sync_lite_subscription { topic: &[Sub], group: &[Sub] }
    GET_OFFSET = get_offset { topic: &[Sub, Get], group: &[Sub, Get] }
    QUERY_OFFSET = query_offset { topic: &[Sub, Get], group: &[Sub, Get] }
    UPDATE_OFFSET = update_offset { topic: &[Sub, Update], group: &[Sub, Update] }
}
