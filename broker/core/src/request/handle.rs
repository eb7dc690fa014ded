//! Receipt handles and recall handles: opaque strings that clients echo back to the broker.
//!
//! A handle consists of hexadecimal numbers joined by `-`. The last is a checksum, so that a
//! corrupt handle is rejected as invalid instead of being mistaken for an expired one. In a
//! receipt, `group_id` is the consumer group, and `nonce` identifies the delivery:
//!
//! ```text
//! receipt: <group_id>-<topic_id>-<queue_id>-<offset>-<nonce>-<broker_group_id>-<checksum>
//! recall:  r<topic_id>-<due_ms>-<log_index>-<offset>-<checksum>
//! ```

use std::fmt::Write;

use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq::{Receipt, Timer};

/// Encodes `receipt` as a receipt handle issued by the given broker group.
pub fn encode(receipt: &Receipt, broker_group_id: u64) -> String {
    let Receipt { group_id, topic_id, queue_id, offset, nonce } = receipt;
    let mut text = String::with_capacity(64);
    // Writing to a `String` cannot fail.
    let _ = write!(text, "{group_id:x}-{topic_id:x}-{queue_id:x}-{offset:x}-{nonce:x}");
    let _ = write!(text, "-{broker_group_id:x}");
    append_checksum(text)
}

/// Decodes a receipt handle. Returns `None` if [`encode`] did not produce it.
pub fn decode(handle: &str) -> Option<Receipt> {
    decode_with_issuer(handle).map(|(receipt, _)| receipt)
}

/// Decodes a receipt handle into the receipt and the ID of the issuing broker group.
pub fn decode_with_issuer(handle: &str) -> Option<(Receipt, u64)> {
    let numbers = parse_numbers(strip_checksum(handle)?)?;
    let [group_id, topic_id, queue_id, offset, nonce, issuer] = numbers[..] else { return None };
    let receipt = Receipt {
        group_id: group_id.try_into().ok()?,
        topic_id: topic_id.try_into().ok()?,
        queue_id: queue_id.try_into().ok()?,
        offset,
        nonce,
    };
    Some((receipt, issuer))
}

/// Returns the ID of the broker group that a receipt handle names, or 0. It verifies nothing.
pub(crate) fn issuer(handle: &str) -> u64 {
    handle.rsplit('-').nth(1).and_then(|text| u64::from_str_radix(text, 16).ok()).unwrap_or(0)
}

/// Encodes the recall handle for a delayed message.
pub fn encode_recall(topic_id: TopicId, timer: &Timer) -> String {
    let topic_id = topic_id.get();
    let Timer { due_ms, log_index, offset } = timer;
    append_checksum(format!("r{topic_id:x}-{due_ms:x}-{log_index:x}-{offset:x}"))
}

/// Decodes a recall handle into its topic ID and timer. Returns `None` if [`encode_recall`] did not
/// produce it.
pub fn decode_recall(handle: &str) -> Option<(TopicId, Timer)> {
    let numbers = parse_numbers(strip_checksum(handle)?.strip_prefix('r')?)?;
    let [topic_id, due_ms, log_index, offset] = numbers[..] else { return None };
    let timer = Timer { due_ms, log_index, offset: offset.try_into().ok()? };
    Some((TopicId(topic_id.try_into().ok()?), timer))
}

fn parse_numbers(text: &str) -> Option<Vec<u64>> {
    let mut numbers = Vec::with_capacity(6);
    for part in text.split('-') {
        numbers.push(u64::from_str_radix(part, 16).ok()?);
    }
    Some(numbers)
}

/// Appends `-` and the hexadecimal checksum of `text`. Decoding rejects a handle without a valid
/// checksum, so the fuzz target uses this to reach the parser.
pub fn append_checksum(mut text: String) -> String {
    let check = checksum(&text);
    let _ = write!(text, "-{check:x}");
    text
}

fn strip_checksum(handle: &str) -> Option<&str> {
    let (text, check) = handle.rsplit_once('-')?;
    (u32::from_str_radix(check, 16).ok()? == checksum(text)).then_some(text)
}

fn checksum(text: &str) -> u32 {
    xxhash_rust::xxh3::xxh3_64(text.as_bytes()) as u32
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn receipt_round_trips_and_corrupt_handles_are_rejected() {
        let receipt =
            Receipt { group_id: 1, topic_id: 2, queue_id: 3, offset: u64::MAX, nonce: 4096 };
        for broker_group_id in [0, u64::MAX] {
            let handle = encode(&receipt, broker_group_id);
            assert_eq!(decode_with_issuer(&handle), Some((receipt, broker_group_id)));
            assert_eq!(decode(&handle[1..]), None);
        }
        assert_eq!(decode(""), None);
        assert_eq!(decode("1 2 3 broker"), None);
    }

    #[test]
    fn recall_and_receipt_handles_are_not_interchangeable() {
        let timer = Timer { due_ms: 1 << 41, log_index: 9, offset: 77 };
        let handle = encode_recall(TopicId(3), &timer);
        assert_eq!(decode_recall(&handle), Some((TopicId(3), timer)));
        assert_eq!(decode(&handle), None);
        let receipt = Receipt { group_id: 1, topic_id: 2, queue_id: 3, offset: 4, nonce: 5 };
        assert_eq!(decode_recall(&encode(&receipt, 6)), None);
    }
}
