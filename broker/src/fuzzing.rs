//! Decoders that are not public, for `fuzz/`. Tests compile this too, so that it keeps up with the code.

use bytes::Bytes;
use prost::Message as _;
use raftmq_proto::raftmq::Encoding;
use raftmq_proto::raftmq::FilterType;
use raftmq_proto::raftmq::Message;
use raftmq_proto::raftmq::UpdatePoliciesRequest;
use raftmq_proto::remoting::properties;

use crate::call::compression;
use crate::call::handle;
use crate::lanes::Filter;
use crate::state::rules;

/// Parses a filter expression, and asks it about a message with these properties.
pub fn filter(expression: &str, properties: &str) {
    let properties = properties::parse(properties).into_iter().collect();
    let message = Message { properties, ..Default::default() };
    for filter_type in [FilterType::Tag, FilterType::Sql] {
        if let Ok(filter) = Filter::parse(filter_type, expression) {
            filter.matches_message(&message, false);
            // As nodes tell each other.
            let (filter_type, text) = filter.text();
            assert_eq!(Filter::parse(filter_type, &text).ok(), Some(filter));
        }
    }
}

/// Takes a receipt handle or a recall handle apart, also as if its hash were right.
pub fn handle(text: &str) {
    for text in [text.to_owned(), handle::seal(text.to_owned())] {
        if let Some((receipt, maker)) = handle::decode_with_maker(&text) {
            let again = handle::encode(&receipt, maker);
            assert_eq!(handle::decode_with_maker(&again), Some((receipt, maker)));
        }
        if let Some((topic_id, timer)) = handle::decode_recall(&text) {
            let again = handle::encode_recall(topic_id, &timer);
            assert_eq!(handle::decode_recall(&again), Some((topic_id, timer)));
        }
    }
}

/// Decompresses the body of a message.
pub fn body(body: &[u8]) {
    for encoding in [Encoding::Gzip, Encoding::Zlib, Encoding::Lz4, Encoding::Zstd] {
        let _ = compression::plain_bytes(encoding, body, 1 << 20);
    }
}

/// Decodes the JSON body of a classic request: as a heartbeat, a lock, an assignment, a consumer group, a user and policies.
pub fn json_body(body: &[u8]) {
    crate::remoting::fuzz(body);
}

/// Decodes a request to the console's API for each route. The first line is the query, and the rest is the body.
pub fn console_request(request: &str) {
    let (query, body) = request.split_once('\n').unwrap_or((request, ""));
    crate::console::fuzz(query, &Bytes::copy_from_slice(body.as_bytes()));
}

/// Decodes MessagePack from another node: as each relayed call, as each answer, and as a notice.
pub fn relayed(bytes: &[u8]) {
    crate::service::fuzz(bytes);
}

/// Parses the resources, actions and networks of the policies in an encoded request.
pub fn policies(request: &[u8]) {
    for policy in UpdatePoliciesRequest::decode(request).unwrap_or_default().added {
        let _ = rules::checked(policy);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn no_decoder_panics_on_the_committed_corpus() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
        let targets = fs::read_dir(corpus).unwrap();
        for file in targets.flat_map(|target| fs::read_dir(target.unwrap().path()).unwrap()) {
            let bytes = fs::read(file.unwrap().path()).unwrap();
            body(&bytes);
            json_body(&bytes);
            relayed(&bytes);
            policies(&bytes);
            let text = String::from_utf8_lossy(&bytes);
            let (expression, properties) = text.split_once('\0').unwrap_or((&*text, ""));
            filter(expression, properties);
            handle(&text);
            console_request(text.trim_start_matches('?'));
        }
    }
}
