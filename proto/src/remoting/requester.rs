//! Chooses the variant of a route for a remoting client, by the language and the kinds of its requests.
//!
//! A consumer polls its routes every 30 s, and no broker request makes it poll sooner. But whenever
//! it rebalances a topic, it picks a random broker from the topic's route, and fetches the route
//! again if that broker has no address (`MQClientInstance.findConsumerIdList` in RocketMQ). A route with
//! spare names therefore gets *refresh entries*, which are brokers without an address.
//!
//! The admin tools also pick a random broker, and would fail at a refresh entry
//! (`DefaultMQAdminExtImpl.examineConsumerConnectionInfo`). Only a request that no tool sends therefore gets
//! these entries. A Java push consumer sends none.

use std::time::{Duration, Instant};

use super::route::RouteFormat;
use super::{Frame, codes};
use crate::names;

/// The age from which a connection has outlived any `mqadmin` command, which fails at an unreachable broker.
const LONG_LIVED: Duration = Duration::from_secs(10);
/// The header field that lite pull consumers and pull consumers of the Java client add to every
/// request (`StreamTypeRPCHook` in RocketMQ).
const STREAM_FIELD: &str = "ReqT";

/// The kinds of requests that one connection has carried.
#[derive(Debug, Default)]
pub struct RouteRequester {
    first_lookup: Option<Instant>,
    /// Whether the client has looked up a retry topic.
    has_retry_topic: bool,
    /// Whether the client has sent any request other than a lookup. Only admin tools do.
    is_tool: bool,
}

impl RouteRequester {
    /// Records a request to a name server, and returns the format for a route in its response.
    pub fn observe(&mut self, request: &Frame, now: Instant) -> RouteFormat {
        let plain =
            RouteFormat { standard_json: request.accepts_standard_json(), ..Default::default() };
        if request.code != codes::GET_ROUTEINFO_BY_TOPIC {
            self.is_tool = true;
            return plain;
        }
        let topic = request.field("topic");
        if topic == names::TEMPLATE_TOPIC {
            // Java clients before 5.1.1 poll this route in the background, even in admin tools.
            return plain;
        }
        let is_retry = names::is_retry_topic(topic);
        self.has_retry_topic |= is_retry;
        let age = now.saturating_duration_since(*self.first_lookup.get_or_insert(now));
        match request.language.as_str() {
            // The Go client has no tool that picks a broker from the route of a retry topic.
            "GO" => RouteFormat {
                is_go: true,
                has_refresh_entries: is_retry,
                has_unreachable_brokers: true,
                ..plain
            },
            "JAVA" if !self.is_tool => {
                // A lite pull consumer subscribes to no retry topic, so its own topics serve instead.
                let is_pull_consumer =
                    !self.has_retry_topic && !request.field(STREAM_FIELD).is_empty();
                let is_consumer = self.has_retry_topic || is_pull_consumer;
                RouteFormat {
                    has_refresh_entries: is_pull_consumer,
                    has_unreachable_brokers: age >= LONG_LIVED && !is_consumer,
                    ..plain
                }
            }
            _ => plain,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: &str = "%RETRY%g";

    fn lookup(language: &str, topic: &str) -> Frame {
        let request = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
        Frame { language: language.to_owned(), ..request }
    }

    /// Returns the format of the response to the last request. The requests are `pause` apart.
    fn last_format(requests: &[Frame], pause: Duration) -> RouteFormat {
        let mut requester = RouteRequester::default();
        let mut now = Instant::now();
        let mut format = RouteFormat::default();
        for request in requests {
            now += pause;
            format = requester.observe(request, now);
        }
        format
    }

    #[test]
    fn only_requests_that_no_tool_sends_get_refresh_entries() {
        let java = |topic| lookup("JAVA", topic);
        let cases = [
            (vec![java("t"), java(RETRY), java("t"), java(RETRY)], false),
            (vec![java("t").with(STREAM_FIELD, 0)], true),
            (vec![java(RETRY), java("t").with(STREAM_FIELD, 0)], false),
            (vec![lookup("GO", RETRY)], true),
            (vec![lookup("GO", "t")], false),
            (vec![lookup("CPP", RETRY)], false),
        ];
        for (requests, expected) in cases {
            for pause in [0, 1, 30].map(Duration::from_secs) {
                let format = last_format(&requests, pause);
                assert_eq!(format.has_refresh_entries, expected, "{requests:?} {pause:?}");
            }
        }
    }

    #[test]
    fn only_a_running_java_producer_gets_unreachable_brokers() {
        let java = |topic| lookup("JAVA", topic);
        let cluster_info = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
        for (requests, expected) in [
            (vec![java("t")], false),
            (vec![java("t"), java("t")], true),
            (vec![java(RETRY), java("t")], false),
            (vec![cluster_info, java("t"), java("t")], false),
        ] {
            let format = last_format(&requests, LONG_LIVED);
            assert_eq!(format.has_unreachable_brokers, expected, "{requests:?}");
        }
    }
}
