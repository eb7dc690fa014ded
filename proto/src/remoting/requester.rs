//! Infers the kind of remoting client from its route requests, because consumers, producers and
//! admin tools need different routes and a request does not name its sender.
//!
//! A consumer polls its routes every 30 s, and no broker request makes it poll sooner. But whenever
//! it rebalances a topic, it picks a random broker from the topic's route, and fetches the route
//! again if that broker has no address (`MQClientInstance.findConsumerIdList` in RocketMQ). One of
//! its routes therefore gets *refresh entries*, which are brokers without an address. The leader
//! then only has to trigger rebalances to spread new addresses.
//!
//! The admin tools also pick a random broker, and would fail at a refresh entry
//! (`DefaultMQAdminExtImpl.examineConsumerConnectionInfo`). In doubt, a client therefore gets the
//! plain route.

use std::time::{Duration, Instant};

use super::route::RouteFormat;
use super::{Frame, codes};
use crate::names;

/// The time without a lookup after which the next lookup starts a new series.
const SERIES_GAP: Duration = Duration::from_secs(5);
/// The age from which a connection is assumed not to belong to an `mqadmin` command.
const LONG_LIVED: Duration = Duration::from_secs(10);
/// The number of request IDs that one exchange uses in the Java client, which also allocates an ID
/// when it decodes a response (`RemotingCommand.opaque` in RocketMQ).
const IDS_PER_EXCHANGE: i32 = 2;
/// The header field that lite pull consumers and pull consumers of the Java client add to every
/// request (`StreamTypeRPCHook` in RocketMQ).
const STREAM_FIELD: &str = "ReqT";

/// The history of one connection's requests, from which the kind of client is inferred.
#[derive(Debug, Default)]
pub struct RouteRequester {
    first_lookup: Option<Instant>,
    last_lookup: Option<Lookup>,
    /// Whether the client has started a series with two lookups and no request in between. It thus
    /// caches routes, whereas a tool uses each route at once for a request to a broker.
    caches_routes: bool,
    has_retry_topic: bool,
    /// Whether the client has sent any request other than a lookup. Only admin tools do.
    is_tool: bool,
}

/// A request for the route of a topic.
#[derive(Debug)]
struct Lookup {
    at: Instant,
    /// The request ID. A client process takes the IDs for all servers from one counter.
    opaque: i32,
    starts_series: bool,
    /// The topic, if it is a retry topic.
    retry_topic: Option<String>,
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
        let last = self.last_lookup.as_mut();
        // Two lookups are adjacent if no other exchange fits between them.
        let adjacent = last.filter(|last| {
            (1..2 * IDS_PER_EXCHANGE).contains(&request.opaque.wrapping_sub(last.opaque))
        });
        if topic == names::TEMPLATE_TOPIC {
            // Java clients before 5.1.1 poll this route in the background, even in admin tools.
            if let Some(last) = adjacent {
                last.opaque = last.opaque.wrapping_add(IDS_PER_EXCHANGE);
            }
            return plain;
        }
        let is_retry = topic.starts_with(names::RETRY_PREFIX);
        // A tool may look up several consumer groups in parallel.
        let is_other_group =
            |last: &Lookup| is_retry && last.retry_topic.as_ref().is_some_and(|last| last != topic);
        self.caches_routes |=
            adjacent.is_some_and(|last| last.starts_series && !is_other_group(last));
        self.has_retry_topic |= is_retry;
        let starts_series =
            self.last_lookup.as_ref().is_none_or(|last| now >= last.at + SERIES_GAP);
        let retry_topic =
            (is_retry && topic.len() <= names::RESERVED_TOPIC_LEN_MAX).then(|| topic.to_owned());
        self.last_lookup =
            Some(Lookup { at: now, opaque: request.opaque, starts_series, retry_topic });
        let is_long_lived = now >= *self.first_lookup.get_or_insert(now) + LONG_LIVED;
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
                    has_refresh_entries: is_pull_consumer || (is_retry && self.caches_routes),
                    has_unreachable_brokers: is_long_lived && !is_consumer,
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

    fn lookup(topic: &str, opaque: i32) -> Frame {
        let request = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
        Frame { opaque, language: "JAVA".to_owned(), ..request }
    }

    /// Returns the request IDs of the lookups whose routes get refresh entries.
    fn refreshing(lookups: &[(&str, i32)]) -> Vec<i32> {
        let (mut requester, now) = (RouteRequester::default(), Instant::now());
        let matching = lookups.iter().filter(|(topic, opaque)| {
            requester.observe(&lookup(topic, *opaque), now).has_refresh_entries
        });
        matching.map(|(_, opaque)| *opaque).collect()
    }

    /// Two threads of a starting push consumer each look up all its topics.
    #[test]
    fn push_consumer_is_recognized_in_any_order_of_its_lookups() {
        assert_eq!(refreshing(&[("t", 0), ("t", 2), (RETRY, 4), (RETRY, 7)]), [4, 7]);
        assert_eq!(refreshing(&[(RETRY, 0), ("t", 2), (RETRY, 10), ("t", 12)]), [10]);
        assert_eq!(refreshing(&[(RETRY, 0), (RETRY, 2), ("t", 4), ("t", 6)]), [2]);
        assert_eq!(refreshing(&[("t", 0), ("TBW102", 2), (RETRY, 4)]), [4]);
    }

    #[test]
    fn admin_tools_get_no_refresh_entries() {
        // `consumerProgress -s` queries three brokers between its first two lookups.
        assert!(refreshing(&[(RETRY, 0), ("t", 8), (RETRY, 10), (RETRY, 12)]).is_empty());
        // Message tracking asks one broker for the topic's groups.
        assert!(refreshing(&[("t", 0), (RETRY, 4)]).is_empty());
        assert!(refreshing(&[("TBW102", 0), (RETRY, 2)]).is_empty());
        assert!(refreshing(&[(RETRY, 0), ("%RETRY%other", 1)]).is_empty());
        let (mut dashboard, now) = (RouteRequester::default(), Instant::now());
        dashboard.observe(&Frame::request(codes::GET_BROKER_CLUSTER_INFO), now);
        dashboard.observe(&lookup("t", 1), now);
        assert!(!dashboard.observe(&lookup(RETRY, 2), now).has_refresh_entries);
    }

    #[test]
    fn consumer_in_a_busy_process_is_recognized_at_a_later_poll() {
        let (mut requester, now) = (RouteRequester::default(), Instant::now());
        let mut poll = |opaques: [i32; 2], now| {
            requester.observe(&lookup("t", opaques[0]), now);
            requester.observe(&lookup(RETRY, opaques[1]), now).has_refresh_entries
        };
        assert!(!poll([0, 9], now));
        assert!(poll([50, 52], now + Duration::from_secs(30)));
    }

    #[test]
    fn lite_pull_and_go_consumers_are_recognized_by_their_first_request() {
        let format = |request| RouteRequester::default().observe(&request, Instant::now());
        assert!(format(lookup("t", 0).with(STREAM_FIELD, 0)).has_refresh_entries);
        let go = |topic| format(Frame { language: "GO".to_owned(), ..lookup(topic, 0) });
        assert!(go(RETRY).has_refresh_entries && !go("t").has_refresh_entries);
    }

    #[test]
    fn only_long_lived_java_producers_get_unreachable_brokers() {
        let gets_them = |first: &str, age| {
            let (mut requester, now) = (RouteRequester::default(), Instant::now());
            requester.observe(&lookup(first, 0), now);
            requester.observe(&lookup("t", 9), now + age).has_unreachable_brokers
        };
        assert!(gets_them("t", LONG_LIVED));
        assert!(!gets_them("t", Duration::ZERO) && !gets_them(RETRY, LONG_LIVED));
    }
}
