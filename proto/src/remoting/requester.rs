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
//! plain route. A Java push consumer is recognized by any of three patterns, on a connection that
//! has carried nothing but lookups:
//!
//! - It starts a series of lookups with two that have no other request between them. A tool uses each
//!   route at once for a request to a broker. Requests of other clients in the same process can
//!   hide this pattern.
//! - Its first lookups are two passes over its topics and its retry topic. Two threads make a pass
//!   at startup, and after a reconnect the passes are two polls.
//! - It looks up its retry topic first, and sends the next lookup within [`TOOL_PAUSE`]. With this
//!   order of topics, the second pattern would match only after the retry topic's last lookup.
//!
//! The setting `detect_consumers` of brokers and name servers disables these patterns.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::route::RouteFormat;
use super::{Frame, codes};
use crate::names;

/// The minimum time between the first two lookups of an admin tool that examines a consumer group.
/// The tool queries a broker between them, and brokers delay the first such query of a connection.
pub const TOOL_PAUSE: Duration = Duration::from_millis(150);
/// The time without a lookup after which the next lookup starts a new series.
const SERIES_GAP: Duration = Duration::from_secs(5);
/// The time between two polls of a client with the default settings, with some tolerance.
const POLL_INTERVAL: Range<Duration> = Duration::from_secs(29)..Duration::from_secs(31);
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
    /// Whether no client is recognized as a push consumer from the pattern of its lookups.
    ignores_patterns: bool,
    first_lookup: Option<Instant>,
    last_lookup: Option<Lookup>,
    /// The lookups of the first topic that is not a retry topic.
    topic: Option<Tally>,
    /// The lookups of the first retry topic.
    retry_topic: Option<Tally>,
    has_other_retry_topic: bool,
    /// Whether the first lookup was for a retry topic, and the second followed within `TOOL_PAUSE`.
    starts_without_pause: bool,
    /// Whether the lookups have matched a pattern of a push consumer.
    is_push_consumer: bool,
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
}

/// The lookups of one topic.
#[derive(Debug)]
struct Tally {
    topic: String,
    first_at: Instant,
    count: u32,
    /// The time from the first lookup to the last.
    span: Duration,
}

impl Tally {
    /// Counts a lookup in `slot`. Returns `false` if the slot belongs to another topic.
    fn count(slot: &mut Option<Self>, topic: &str, now: Instant) -> bool {
        let topic = &topic[..topic.floor_char_boundary(names::RESERVED_TOPIC_LEN_MAX)];
        let new =
            || Self { topic: topic.to_owned(), first_at: now, count: 0, span: Duration::ZERO };
        let tally = slot.get_or_insert_with(new);
        if tally.topic == topic {
            tally.count = tally.count.saturating_add(1);
            tally.span = now.saturating_duration_since(tally.first_at);
        }
        tally.topic == topic
    }

    fn has_two_passes(&self) -> bool {
        self.count == 2 && (self.span < SERIES_GAP || POLL_INTERVAL.contains(&self.span))
    }
}

impl RouteRequester {
    /// Creates an empty history. Unless `detects_consumers` is set, a Java push consumer gets the
    /// plain routes.
    pub fn new(detects_consumers: bool) -> Self {
        Self { ignores_patterns: !detects_consumers, ..Self::default() }
    }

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
        let follows_first = adjacent.is_some_and(|last| last.starts_series);
        let age = now.saturating_duration_since(*self.first_lookup.get_or_insert(now));
        self.starts_without_pause |=
            age < TOOL_PAUSE && self.retry_topic.is_some() && self.topic.is_none();
        let slot = if is_retry { &mut self.retry_topic } else { &mut self.topic };
        let is_first_topic = Tally::count(slot, topic, now);
        // A tool may look up several consumer groups, even in parallel.
        self.has_other_retry_topic |= is_retry && !is_first_topic;
        let has_two_passes =
            |slot: &Option<Tally>| slot.as_ref().is_some_and(Tally::has_two_passes);
        // A tool that reconnects only to the name server makes no pause, so this pattern expires
        // unless a second pass confirms it.
        let is_starting_consumer =
            self.starts_without_pause && age < SERIES_GAP && !self.has_other_retry_topic;
        let has_all_passes = has_two_passes(&self.topic)
            && (is_starting_consumer || has_two_passes(&self.retry_topic));
        self.is_push_consumer |= !self.has_other_retry_topic && (follows_first || has_all_passes);
        let is_push_consumer =
            !self.ignores_patterns && (self.is_push_consumer || is_starting_consumer);
        let starts_series =
            self.last_lookup.as_ref().is_none_or(|last| now >= last.at + SERIES_GAP);
        self.last_lookup = Some(Lookup { at: now, opaque: request.opaque, starts_series });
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
                    self.retry_topic.is_none() && !request.field(STREAM_FIELD).is_empty();
                let is_consumer = self.retry_topic.is_some() || is_pull_consumer;
                RouteFormat {
                    has_refresh_entries: is_pull_consumer || (is_retry && is_push_consumer),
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

    fn lookup(topic: &str, opaque: i32) -> Frame {
        let request = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
        Frame { opaque, language: "JAVA".to_owned(), ..request }
    }

    /// Returns the request IDs of the lookups whose routes get refresh entries. The lookups are
    /// `TOOL_PAUSE` apart.
    fn refreshing(lookups: &[(&str, i32)]) -> Vec<i32> {
        let mut requester = RouteRequester::default();
        let mut now = Instant::now();
        let matching = lookups.iter().filter(|(topic, opaque)| {
            now += TOOL_PAUSE;
            requester.observe(&lookup(topic, *opaque), now).has_refresh_entries
        });
        matching.map(|(_, opaque)| *opaque).collect()
    }

    #[test]
    fn detection_can_be_disabled() {
        for detects_consumers in [true, false] {
            let mut requester = RouteRequester::new(detects_consumers);
            let now = Instant::now();
            requester.observe(&lookup(RETRY, 0), now);
            let format = requester.observe(&lookup(RETRY, 2), now);
            assert_eq!(format.has_refresh_entries, detects_consumers);
        }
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
        let mut dashboard = RouteRequester::default();
        let now = Instant::now();
        dashboard.observe(&Frame::request(codes::GET_BROKER_CLUSTER_INFO), now);
        dashboard.observe(&lookup("t", 1), now);
        assert!(!dashboard.observe(&lookup(RETRY, 2), now).has_refresh_entries);
    }

    #[test]
    fn consumer_in_a_busy_process_is_recognized_by_its_two_passes() {
        assert_eq!(refreshing(&[("t", 0), ("t", 9), (RETRY, 20), (RETRY, 30)]), [30]);
        // If the retry topic comes first, its next lookup gets the entries.
        let lookups = [(RETRY, 0), ("t", 9), (RETRY, 20), ("t", 30), (RETRY, 40)];
        assert_eq!(refreshing(&lookups), [40]);
        for (interval_s, is_consumer) in [(30, true), (15, false), (60, false)] {
            let mut requester = RouteRequester::default();
            let now = Instant::now();
            let mut poll = |opaque, now| {
                requester.observe(&lookup("t", opaque), now);
                requester.observe(&lookup(RETRY, opaque + 9), now).has_refresh_entries
            };
            assert!(!poll(0, now));
            assert_eq!(poll(50, now + Duration::from_secs(interval_s)), is_consumer);
        }
    }

    /// The lookups at startup were recorded from Java clients next to a running producer.
    #[test]
    fn consumer_that_starts_with_its_retry_topic_gets_refresh_entries_at_startup() {
        let gets_entries = |lookups: &[(&str, i32, u64)]| {
            let mut requester = RouteRequester::default();
            let start = Instant::now();
            let matching = lookups.iter().filter(|(topic, opaque, ms)| {
                let now = start + Duration::from_millis(*ms);
                requester.observe(&lookup(topic, *opaque), now).has_refresh_entries
            });
            matching.map(|(_, opaque, _)| *opaque).collect::<Vec<_>>()
        };
        let later = (RETRY, 2000, 9000);
        let in_turn = [(RETRY, 855, 0), ("t", 860, 15), (RETRY, 866, 35), ("t", 873, 49), later];
        assert_eq!(gets_entries(&in_turn), [866, 2000]);
        let in_pairs = [(RETRY, 799, 0), (RETRY, 815, 14), ("t", 825, 28), ("t", 827, 34), later];
        assert_eq!(gets_entries(&in_pairs), [815, 2000]);
        // A tool that has reconnected makes no second pass.
        assert!(gets_entries(&[(RETRY, 100, 0), ("t", 108, 5), later]).is_empty());
        // Message tracking starts with the topic, and then needs no pause.
        assert!(gets_entries(&[("t", 0, 0), (RETRY, 4, 5), (RETRY, 8, 10)]).is_empty());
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
            let mut requester = RouteRequester::default();
            let now = Instant::now();
            requester.observe(&lookup(first, 0), now);
            requester.observe(&lookup("t", 9), now + age).has_unreachable_brokers
        };
        assert!(gets_them("t", LONG_LIVED));
        assert!(!gets_them("t", Duration::ZERO) && !gets_them(RETRY, LONG_LIVED));
    }
}
