//! ReceiveMessage and PullMessage: calls that wait, answered in parts.

use std::iter;
use std::time::Duration;

use raftmq_proto::names;
use raftmq_proto::raftmq::FilterType;
use raftmq_proto::v2;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::pull_message_response::Content as PullContent;
use raftmq_proto::v2::receive_message_response::Content;

use super::codes;
use super::message;
use crate::call::Caller;
use crate::call::Refusal;
use crate::consume::ANSWER_RESERVE;
use crate::consume::Delivered;
use crate::consume::Pull;
use crate::consume::Pulled;
use crate::consume::Receive;
use crate::lanes::Filter;
use crate::log::Record;
use crate::state::RENEWAL_MS;
use crate::state::command::message_group_hash;

/// Most messages of one answer; a larger wish gets this many.
const MESSAGES_MAX: i32 = 32;
/// Invisibility of messages whose owner is renewed by the broker. A dead consumer's messages are
/// free after this time and the time in which its death is noticed.
const RENEWED_INVISIBLE: Duration = Duration::from_millis(RENEWAL_MS);
const INVISIBLE_MIN: Duration = Duration::from_secs(10);
const INVISIBLE_MAX: Duration = Duration::from_secs(12 * 3600);
/// Longest wait.
const POLLING_MAX: Duration = Duration::from_secs(20);
/// A receive that would have to be cut below this is refused rather than cut.
const POLLING_MIN: Duration = Duration::from_secs(5);

pub(super) async fn receive(
    request: &v2::ReceiveMessageRequest,
    caller: &Caller,
) -> Result<Receive, Refusal> {
    let topic = request.message_queue.as_ref().and_then(|queue| queue.topic.as_ref());
    let invisible = match request.auto_renew {
        true => RENEWED_INVISIBLE,
        false => invisible(request.invisible_duration, INVISIBLE_MIN)?,
    };
    Ok(Receive {
        topic: name(caller, topic),
        group: name(caller, request.group.as_ref()),
        filter: filter(request.filter_expression.as_ref()).await?,
        count: request.batch_size.clamp(1, MESSAGES_MAX) as usize,
        wait: polling_time(request, caller)?,
        invisible,
        renew: request.auto_renew,
        attempt_hash: message_group_hash(request.attempt_id.as_deref()),
        // The push consumers for Go and C#.
        one_per_message_group: request.auto_renew && matches!(&*caller.language, "GO" | "DOTNET"),
    })
}

pub(super) async fn pull(
    request: &v2::PullMessageRequest,
    caller: &Caller,
) -> Result<Pull, Refusal> {
    let queue = request.message_queue.clone().unwrap_or_default();
    let wait = request.long_polling_timeout.and_then(duration);
    Ok(Pull {
        topic: name(caller, queue.topic.as_ref()),
        group: name(caller, request.group.as_ref()),
        queue_id: queue.id.into(),
        offset: request.offset,
        filter: filter(request.filter_expression.as_ref()).await?,
        count: request.batch_size.clamp(1, MESSAGES_MAX) as usize,
        wait: wait.unwrap_or_default().min(POLLING_MAX),
        commit: None,
        commit_at: None,
    })
}

/// The whole name of a topic or consumer group: with its namespace.
pub(super) fn name(caller: &Caller, resource: Option<&v2::Resource>) -> String {
    let Some(resource) = resource else { return String::new() };
    let namespace = match resource.resource_namespace.as_str() {
        "" => caller.namespace.as_str(),
        own => own,
    };
    names::in_namespace(namespace, &resource.name)
}

async fn filter(expression: Option<&v2::FilterExpression>) -> Result<Filter, Refusal> {
    let Some(expression) = expression else { return Ok(Filter::All) };
    let _turn = Filter::turn_to_parse(&expression.expression).await;
    parse_filter(expression)
}

pub(super) fn parse_filter(expression: &v2::FilterExpression) -> Result<Filter, Refusal> {
    let filter_type = match known::<v2::FilterType>("filter type", expression.r#type)? {
        v2::FilterType::Sql => FilterType::Sql,
        v2::FilterType::Tag | v2::FilterType::Unspecified => FilterType::Tag,
    };
    Filter::parse(filter_type, &expression.expression)
}

/// The value with this number.
///
/// # Errors
/// No value has it. The client may use a later version of the API, and does not mean the default.
pub(super) fn known<T: TryFrom<i32>>(kind: &str, number: i32) -> Result<T, Refusal> {
    T::try_from(number).map_err(|_| Refusal::Invalid(format!("no {kind} has number {number}")))
}

/// `None`: it is negative. With the most negative one, the library's own conversion panics in debug builds.
pub(super) fn duration(duration: prost_types::Duration) -> Option<Duration> {
    let is_positive = duration.seconds >= 0 && duration.nanos >= 0;
    is_positive.then(|| Duration::try_from(duration).ok()).flatten()
}

/// # Errors
/// It is shorter than `min`, or longer than 12 h.
pub(super) fn invisible(
    invisible: Option<prost_types::Duration>,
    min: Duration,
) -> Result<Duration, Refusal> {
    let invisible = duration(invisible.unwrap_or_default()).unwrap_or(Duration::MAX);
    match (min..=INVISIBLE_MAX).contains(&invisible) {
        true => Ok(invisible),
        false => {
            let (min_s, max_s) = (min.as_secs(), INVISIBLE_MAX.as_secs());
            Err(Refusal::InvisibleDuration { min_s, max_s })
        }
    }
}

/// How long a receive may wait: as asked, at most 20 s, and within its deadline.
fn polling_time(request: &v2::ReceiveMessageRequest, caller: &Caller) -> Result<Duration, Refusal> {
    let available = caller.remaining().saturating_sub(ANSWER_RESERVE);
    let asked = request
        .long_polling_timeout
        .and_then(duration)
        .map_or(POLLING_MAX, |asked| asked.min(POLLING_MAX));
    // A wait equal to the deadline (some clients) only loses the time the answer travels.
    let fits = asked <= available + 2 * ANSWER_RESERVE;
    let unsaid = request.long_polling_timeout.is_none();
    if fits || unsaid || available >= POLLING_MIN {
        return Ok(asked.min(available));
    }
    let (available_ms, asked_ms) = (available.as_millis() as u64, asked.as_millis() as u64);
    Err(Refusal::PollingTime { available_ms, asked_ms })
}

/// The parts of an answer to a receive. Each message is made when it is sent: decompressed, all could take gigabytes.
pub(super) fn received(
    request: &v2::ReceiveMessageRequest,
    received: Result<(Vec<Delivered>, Duration), Refusal>,
) -> impl Iterator<Item = v2::ReceiveMessageResponse> + use<> {
    let queue = request.message_queue.as_ref();
    let topic = queue.and_then(|queue| queue.topic.clone()).unwrap_or_default();
    let (status, messages, invisible) = match received {
        Err(refusal) => (codes::status(&refusal), Vec::new(), Duration::ZERO),
        Ok((messages, invisible)) if messages.is_empty() => {
            let message = "no message arrived in time".to_owned();
            (v2::Status { code: Code::MessageNotFound.into(), message }, messages, invisible)
        }
        Ok((messages, invisible)) => (codes::ok(), messages, invisible),
    };
    let messages = Record::decode_lazily(messages, |one| &mut one.placed.message);
    let messages = messages
        .map(move |one| Content::Message(message::delivered(one, &topic, invisible).into()));
    let time = Content::DeliveryTimestamp(std::time::SystemTime::now().into());
    let parts = iter::once(Content::Status(status)).chain(messages).chain(iter::once(time));
    parts.map(|content| v2::ReceiveMessageResponse { content: Some(content) })
}

/// The parts of an answer to a pull: status, messages, each made when it is sent, and the next offset. An empty one succeeds
/// too, since the offset may have moved.
pub(super) fn pulled(
    topic: v2::Resource,
    pulled: Result<Pulled, Refusal>,
) -> impl Iterator<Item = v2::PullMessageResponse> {
    let (status, messages, next_offset) = match pulled {
        Ok(pulled) => (codes::ok(), pulled.messages, Some(pulled.next_offset as i64)),
        Err(refusal) => (codes::status(&refusal), Vec::new(), None),
    };
    let messages = Record::decode_lazily(messages, |one| &mut one.message);
    let messages = messages.map(move |one| PullContent::Message(message::placed(one, &topic)));
    let next_offset = next_offset.map(PullContent::NextOffset);
    let parts = iter::once(PullContent::Status(status)).chain(messages).chain(next_offset);
    parts.map(|content| v2::PullMessageResponse { content: Some(content) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_that_a_client_can_send_is_answered() {
        let extremes = [i64::MIN, -1, 0, 1, i64::MAX];
        for (seconds, nanos) in extremes.into_iter().flat_map(|it| [(it, i32::MIN), (it, i32::MAX)])
        {
            let sent = prost_types::Duration { seconds, nanos };
            assert_eq!(duration(sent).is_some(), seconds >= 0 && nanos >= 0, "{sent:?}");
            assert!(invisible(Some(sent), INVISIBLE_MIN).is_err(), "{sent:?}");
        }
        assert_eq!(invisible(None, Duration::ZERO), Ok(Duration::ZERO));
    }
}
