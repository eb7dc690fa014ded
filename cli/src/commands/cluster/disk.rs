//! `raftmq cluster disk`: shows what keeps the log of each broker group from shrinking.

use raftmq_client::Admin;
use raftmq_diagnostics::storage;
use raftmq_proto::raftmq::space_holder::Kind;
use raftmq_proto::raftmq::{BrokerGroupStorage, DescribeStorageRequest, SpaceHolder, TopicStorage};
use raftmq_proto::rpc;

use crate::exit::Failure;
use crate::output::{self, OutputArgs, Table, bytes};

/// The number of holders that a row names.
const HOLDERS_SHOWN_MAX: usize = 2;

pub(crate) async fn run(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let described = admin.call(DescribeStorageRequest {}, rpc::DESCRIBE_STORAGE).await?;
    output.print_response(&described, |described| {
        described.broker_groups.iter().map(text).collect::<Vec<_>>().join("\n")
    })?;
    Failure::check_complete(&described.missing_broker_groups)
}

fn text(storage: &BrokerGroupStorage) -> String {
    let mut text = format!(
        "broker group {}: the log has {}, of which {} are live and {} are reclaimable\n",
        storage.broker_group,
        bytes(storage.log_bytes),
        bytes(storage.live_bytes),
        bytes(storage.reclaimable_bytes),
    );
    text += &Table::new(&storage.topics)
        .column("TOPIC", |topic| &topic.topic)
        .column(">LIVE", |topic| bytes(topic.live_bytes))
        .column(">RECLAIMABLE", |topic| bytes(topic.reclaimable_bytes))
        .column("KEPT FOR", holders_text)
        .text_or("no topic stores messages\n");
    let omitted = storage.topic_count.saturating_sub(storage.topics.len() as u64);
    if omitted > 0 {
        text += &format!("... and {}\n", output::plural(omitted, "smaller topic"));
    }
    text += &format!(
        "The state store has {}, and its snapshots take another {}.\n",
        bytes(storage.state_store_bytes),
        bytes(storage.snapshot_bytes)
    );
    if storage.offloaded_bytes > 0 {
        text += &format!("{} of the log are in tiered storage.\n", bytes(storage.offloaded_bytes));
    }
    if storage.outbox_bytes > 0 {
        text +=
            &format!("The outbox keeps {} for other broker groups.\n", bytes(storage.outbox_bytes));
    }
    let when = match storage.retention_ms {
        0 => "only".to_owned(),
        retention_ms => {
            format!("after the retention of {}, or earlier", output::duration_ms(retention_ms))
        }
    };
    text += &format!(
        "Reclaimable bytes are freed {when} if a disk is nearly full or the log exceeds retention_size.\n"
    );
    if !storage.block_reason.is_empty() {
        text += &format!("Sends are rejected: {}.\n", storage.block_reason);
    }
    if storage.state_store_bytes + storage.snapshot_bytes > storage.log_bytes
        && !storage.block_reason.is_empty()
    {
        text += "The state store takes the most space. It frees the index rows of deleted messages 10 minutes \
                 after they were sent, so wait for that or enlarge the disk.\n";
    } else if let Some(topic) = storage.topics.first()
        && let Some(holder) = topic.holders.first()
    {
        text += &format!("To free the most space, {}.\n", remedy(topic, holder));
    }
    text
}

fn holders_text(topic: &TopicStorage) -> String {
    match &topic.holders[..] {
        [only] => storage::reason(only),
        holders => {
            let part = |holder: &SpaceHolder| {
                format!("{} ({})", storage::reason(holder), bytes(holder.bytes))
            };
            holders.iter().take(HOLDERS_SHOWN_MAX).map(part).collect::<Vec<_>>().join(", ")
        }
    }
}

fn remedy(TopicStorage { topic, holders, .. }: &TopicStorage, holder: &SpaceHolder) -> String {
    match holder.kind() {
        Kind::Subscription => match storage::lagging_groups(holders) {
            (name, 1) => format!(
                "let consumer group {name} catch up, or reset its offsets in topic {topic} to the latest"
            ),
            (names, _) => format!(
                "let the consumer groups {names} catch up in topic {topic}, or reset their offsets to the \
                 latest; a message stays while any of them needs it"
            ),
        },
        Kind::DeadLetters => format!(
            "redrive or purge the dead letters of consumer group {} with `raftmq dlq`",
            holder.consumer_group
        ),
        Kind::NoSubscription | Kind::Unspecified => format!("consume or purge topic {topic}"),
        Kind::Retention => format!("shorten the retention of topic {topic}, or purge it"),
        Kind::Pending => format!("wait until the messages of topic {topic} are due, or delete it"),
        Kind::Compaction => format!("send tombstones to topic {topic}, or delete it"),
        Kind::Move => format!("let the move of topic {topic} end; see `raftmq cluster status`"),
        Kind::Deletion => {
            format!(
                "wait until topic {topic} is purged; a quarantined topic must be restored and deleted"
            )
        }
        Kind::MissingBrokerGroup => {
            format!("start or forget the other broker groups of topic {topic}")
        }
    }
}
