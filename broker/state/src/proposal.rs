//! The type of the reply to each command, so that the proposer of a command need not inspect a
//! [`CommandReply`].

use std::sync::Arc;

use bytes::Bytes;
use raftmq_proto::raftmq as wire;

use crate::apply::{ApplyError, CommandReply, FiredTimers, Popped, Sent};
use crate::command::{self, Command};

/// A command whose type determines the type of its reply.
pub trait Proposal {
    /// The result of the command if the state machine does not reject it.
    type Reply;

    /// Wraps the command for the log.
    fn into_command(self) -> Command;

    /// Extracts the result from `reply`. Callers use [`CommandReply::of`] instead.
    ///
    /// # Errors
    /// Returns `reply` if it is a rejection or the reply to another type of command.
    fn extract(reply: CommandReply) -> Result<Self::Reply, Box<CommandReply>>;
}

impl CommandReply {
    /// Interprets this value as the reply to a command of type `P`.
    ///
    /// # Errors
    /// Returns the reason if the state machine rejected the command.
    ///
    /// # Panics
    /// Panics if this is the reply to another type of command.
    pub fn of<P: Proposal>(self) -> Result<P::Reply, ApplyError> {
        P::extract(self).map_err(|reply| reply.into_rejection(std::any::type_name::<P>()))
    }

    fn into_rejection(self, command: &str) -> ApplyError {
        match self {
            Self::Rejected(rejection) => rejection,
            reply => panic!("the reply must match its command, but {command} returned {reply:?}"),
        }
    }
}

/// The state of a task for which one command does a limited amount of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The task is complete.
    Complete,
    /// The command reached its work limit, so the leader must repeat it.
    Partial,
}

/// The outcome of a local transaction. The first command with its ID decides that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The transaction has taken effect.
    Committed,
    /// The transaction has no effect.
    Aborted,
}

/// Implements [`Proposal`] for each line, which has the form
/// `module::Command -> Reply { pattern => value, ... }`.
macro_rules! proposals {
    ($($module:ident::$name:ident -> $reply:ty { $($pattern:pat => $value:expr),+ $(,)? })+) => {$(
        impl Proposal for $module::$name {
            type Reply = $reply;

            fn into_command(self) -> Command {
                Command::$name(self.into())
            }

            fn extract(reply: CommandReply) -> Result<Self::Reply, Box<CommandReply>> {
                match reply {
                    $($pattern => Ok($value),)+
                    other => Err(Box::new(other)),
                }
            }
        }
    )+};
}

// The variants of `CommandReply` document the values.
proposals! {
    command::Send -> Vec<Sent> { CommandReply::Sent(sent) => sent }
    wire::Recall -> Bytes { CommandReply::Recalled { message_id } => message_id }
    wire::FireTimers -> FiredTimers { CommandReply::Fired(fired) => fired }
    wire::EndTransaction -> wire::TransactionOutcomeRecord {
        CommandReply::TransactionEnded(outcome) => outcome
    }

    wire::Pop -> Vec<Popped> { CommandReply::Popped(popped) => popped }
    wire::ChangeInvisible -> u64 { CommandReply::InvisibleTimeChanged { nonce } => nonce }
    wire::DeadLetter -> () { CommandReply::Done => () }
    wire::ReleaseClient -> u64 { CommandReply::Processed { count } => count }
    wire::Redrive -> u64 { CommandReply::Processed { count } => count }
    wire::Discard -> u64 { CommandReply::Processed { count } => count }
    wire::TrimThrough -> u64 { CommandReply::Processed { count } => count }
    wire::LockQueues -> Vec<bool> { CommandReply::Locked(locked) => locked }

    wire::CreateLiteTopics -> () { CommandReply::Done => () }
    wire::SubscribeLite -> Vec<(Arc<str>, String)> {
        CommandReply::SubscribedLite { displaced } => displaced
    }
    wire::ExpireLiteTopics -> u64 { CommandReply::Processed { count } => count }

    wire::CreateTopic -> wire::TopicRecord { CommandReply::Topic(topic) => topic }
    wire::UpdateTopic -> wire::TopicRecord { CommandReply::Topic(topic) => topic }
    wire::SplitQueues -> wire::TopicRecord { CommandReply::Topic(topic) => topic }
    wire::UndeleteTopic -> wire::TopicRecord { CommandReply::Topic(topic) => topic }
    wire::DeleteTopic -> () { CommandReply::Done => () }
    wire::CreateGroup -> wire::GroupRecord { CommandReply::Group(group) => group }
    wire::UpdateGroup -> wire::GroupRecord { CommandReply::Group(group) => group }
    wire::DeleteGroup -> () { CommandReply::Done => () }
    wire::ExportTopic -> () { CommandReply::Done => () }
    wire::ImportTopic -> wire::ImportRecord { CommandReply::Imported(import) => *import }
    wire::Handover -> () { CommandReply::Done => () }
    wire::AppendMoved -> () { CommandReply::Done => () }
    wire::UpdateCatalog -> () { CommandReply::Done => () }
    wire::PutUser -> () { CommandReply::Done => () }
    wire::DeleteUser -> () { CommandReply::Done => () }

    command::Commit -> Decision {
        CommandReply::Done => Decision::Committed,
        CommandReply::Aborted => Decision::Aborted
    }
    wire::AcquireClaim -> () { CommandReply::Done => () }
    wire::ReleaseClaim -> Completion {
        CommandReply::Done => Completion::Complete,
        CommandReply::Processed { .. } => Completion::Partial,
    }
    wire::Trim -> Completion {
        CommandReply::Done => Completion::Complete,
        CommandReply::Processed { .. } => Completion::Partial,
    }
    wire::TrimQueues -> Completion {
        CommandReply::Done => Completion::Complete,
        CommandReply::Processed { .. } => Completion::Partial,
    }
    wire::ExpireMessages -> Completion {
        CommandReply::Done => Completion::Complete,
        CommandReply::Processed { .. } => Completion::Partial,
    }
    wire::AcceptLoss -> Completion {
        CommandReply::Done => Completion::Complete,
        CommandReply::Processed { .. } => Completion::Partial,
    }
}
