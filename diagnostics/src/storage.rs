//! Describes what keeps the messages of a topic.

use raftmq_proto::raftmq::SpaceHolder;
use raftmq_proto::raftmq::space_holder::Kind;

/// Returns a noun phrase for the subscription or setting, such as "consumer group billing".
pub fn reason(holder: &SpaceHolder) -> String {
    let text = match holder.kind() {
        Kind::Subscription => return format!("consumer group {}", holder.consumer_group),
        Kind::DeadLetters => {
            return format!("the dead letters of consumer group {}", holder.consumer_group);
        }
        Kind::NoSubscription => "its first subscription",
        Kind::Retention => "its own retention",
        Kind::Pending => "delayed messages and open transactions",
        Kind::Compaction => "the latest message of each key",
        Kind::Move => "its unfinished move",
        Kind::Deletion => "a restore after its deletion",
        Kind::MissingBrokerGroup => "a broker group that does not respond",
        Kind::Unspecified => "an unknown reason",
    };
    text.to_owned()
}
