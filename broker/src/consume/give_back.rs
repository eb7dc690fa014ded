//! Messages that a classic consumer could not process: it reads them again from the retries of its group, later each time,
//! and in the end they are dead letters.
//!
//! Each is a new message with the record of the old one, since the consumer has moved on in its queue.

use std::time::Duration;

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::MessageType;
use serde::Deserialize;
use serde::Serialize;

use super::ack::count_dead_letter;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::log::Record;
use crate::log::clock;
use crate::node::Node;
use crate::state::CommandReply;
use crate::state::Rejection;
use crate::state::command;
use crate::state::command::Command;
use crate::state::command::NewMessage;
use crate::state::command::Release;

/// Delays that classic clients choose by their number, from 1.
pub(crate) const DELAY_LEVELS: [Duration; 18] = {
    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }
    [
        seconds(1),
        seconds(5),
        seconds(10),
        seconds(30),
        seconds(60),
        seconds(120),
        seconds(180),
        seconds(240),
        seconds(300),
        seconds(360),
        seconds(420),
        seconds(480),
        seconds(540),
        seconds(600),
        seconds(1200),
        seconds(1800),
        seconds(3600),
        seconds(7200),
    ]
};

/// Delay level of the first retry: 10 s.
const FIRST_LEVEL: usize = 3;

/// Gives a message back. Repeating it changes nothing, unless the leader changed meanwhile.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GiveBack {
    pub(crate) group: String,
    /// Where it was read.
    pub(crate) topic: String,
    pub(crate) queue_id: u32,
    pub(crate) offset: u64,
    /// When it is tried again: see [`DELAY_LEVELS`]. 0: the later, the more often it was tried. Below: never, it is a dead
    /// letter.
    pub(crate) delay_level: i32,
    /// Times after which it is a dead letter. `None`: as the group says.
    pub(crate) retries_max: Option<u32>,
}

impl Call for GiveBack {
    const NAME: &'static str = "give-back";
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<(), Failure> {
        let topic_id = node.topic_id(&self.topic)?;
        let (group_id, attempts_max, reset_at) = {
            let state = node.state.read();
            let group = state.group(&self.group);
            let group = group.ok_or_else(|| Refusal::GroupNotFound(self.group.clone()))?;
            let consumption = state.consumptions.get(&(group.id, topic_id));
            (group.id, group.max_attempts, consumption.map_or(0, |it| it.reset_at))
        };
        let entry = node.index_entry(topic_id, self.queue_id, self.offset).await;
        if entry.is_none() && node.state.read().compacted.contains(&topic_id) {
            // It was replaced by a newer message with its key.
            return Ok(());
        }
        // Clients send what retention has deleted to the retries themselves.
        let entry = entry.ok_or(Refusal::Unreadable(self.offset))?;
        let read = node.read_one(&entry).await;
        let message = read.map_err(|_| Refusal::Unreadable(self.offset))?.into_message();
        // Of a redriven message they are those before it was a dead letter.
        let tried = if self.topic.starts_with(names::RETRY_PREFIX) { message.retries } else { 0 };
        let retries = tried.saturating_add(1);
        let retries_max = self.retries_max.unwrap_or(attempts_max.saturating_sub(1));
        let delay = (retries <= retries_max).then(|| self.delay(tried)).flatten();
        let to = match delay {
            Some(_) => names::retry_topic(&self.group),
            None => names::dead_letter_topic(&self.group),
        };
        let to_topic_id = own_topic(node, &to).await?;
        let now_ms = clock::not_before(node.state.read().time_ms);
        let release =
            delay.map_or(Release::AtOnce, |delay| Release::At(now_ms + delay.as_millis() as u64));
        let key_hashes = command::key_hashes(&message.keys);
        // The same each time it is given back for the same attempt, and another one after a reset. Nodes that have restarted
        // have others, so that a call which the next leader repeats may add a second retry: that does less harm than none.
        let (queue_id, offset) = (self.queue_id, self.offset);
        let message_id = format!("{topic_id}-{queue_id}-{offset}-{reset_at}").into();
        let record = Record::new(wire::Message { retries, ..message });
        let _room = node.room.take(&[record.bytes().len()])?;
        let command = Command::Send(command::Send {
            topic_id: to_topic_id,
            messages: vec![NewMessage {
                queue_id: 0,
                tag_hash: entry.tag_hash,
                message_group_hash: entry.message_group_hash,
                key_hashes,
                release,
                message_id,
                record: record.bytes().clone(),
                record_offset: 0,
            }],
        });
        match node.proposer.propose(&command).await? {
            CommandReply::Rejected(rejection) => Err(rejection.into()),
            _ => {
                if delay.is_none() {
                    count_dead_letter(node, (group_id, topic_id));
                }
                Ok(())
            }
        }
    }
}

impl GiveBack {
    fn delay(&self, retries: u32) -> Option<Duration> {
        let level = match usize::try_from(self.delay_level).ok()? {
            0 => FIRST_LEVEL + retries as usize,
            level => level,
        };
        Some(DELAY_LEVELS[level.min(DELAY_LEVELS.len()) - 1])
    }
}

/// Id of a topic whose name only the broker gives; it is created if it does not exist. For the leader.
///
/// # Errors
/// Elsewhere: it may exist now.
pub(crate) async fn own_topic(node: &Node, name: &str) -> Result<u32, Failure> {
    if let Ok(topic_id) = node.topic_id(name) {
        return Ok(topic_id);
    }
    let command = Command::CreateTopic(wire::CreateTopic {
        name: name.to_owned(),
        queue_count: 1,
        message_types: vec![MessageType::Normal.into()],
        ..Default::default()
    });
    match node.proposer.propose(&command).await? {
        CommandReply::Topic(topic) => Ok(topic.id),
        // Somebody else was faster.
        CommandReply::Rejected(Rejection::Exists(_)) => Ok(node.topic_id(name)?),
        CommandReply::Rejected(rejection) => Err(rejection.into()),
        other => panic!("the creation of a topic was answered with {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::GiveBack;

    #[test]
    fn a_message_that_is_given_back_waits_as_the_delay_levels_say() {
        let seconds = |delay_level: i32, tried: u32| {
            let call = GiveBack {
                group: "g".to_owned(),
                topic: "t".to_owned(),
                queue_id: 0,
                offset: 0,
                delay_level,
                retries_max: None,
            };
            call.delay(tried).map(|delay| delay.as_secs())
        };
        let minutes = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 20, 30, 60, 120, 120];
        for (tried, wanted) in (0..).zip([10, 30].into_iter().chain(minutes.map(|it| it * 60))) {
            assert_eq!(seconds(0, tried), Some(wanted), "after {tried} retries");
        }
        // The client names a level. Below 0 it wants a dead letter.
        let named = [1, 5, 18, 19, -1].map(|level| seconds(level, 7));
        assert_eq!(named, [Some(1), Some(60), Some(7200), Some(7200), None]);
    }
}
