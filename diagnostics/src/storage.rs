//! Describes what keeps the messages of a topic.

use raftmq_proto::raftmq::SpaceHolder;
use raftmq_proto::raftmq::space_holder::Kind;

/// The maximum number of consumer groups that a text names.
const NAMES_MAX: usize = 10;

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

/// Returns the consumer groups whose backlogs keep messages, separated by commas, and their number.
pub fn lagging_groups(holders: &[SpaceHolder]) -> (String, usize) {
    let lagging = holders.iter().filter(|holder| holder.kind() == Kind::Subscription);
    let names: Vec<_> = lagging.map(|holder| holder.consumer_group.as_str()).collect();
    let shown = names[..names.len().min(NAMES_MAX)].join(", ");
    (if names.len() > NAMES_MAX { shown + ", ..." } else { shown }, names.len())
}

/// Like [`reason`] for the first of `holders`. With a consumer group, it names the others that lag too.
pub fn reasons(holders: &[SpaceHolder]) -> Option<String> {
    let first = holders.first()?;
    Some(match lagging_groups(holders) {
        (names, 2..) if first.kind() == Kind::Subscription => format!("consumer groups {names}"),
        _ => reason(first),
    })
}
