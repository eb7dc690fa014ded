//! Which messages a consumer wants: all, those with certain tags, or those a condition is true of.
//!
//! Invariant: [`Filter::text`] is parsed to an equal filter, so that a filter can be kept and sent
//! as text.

mod sql;

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::FilterType;
use serde::Deserialize;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::sync::SemaphorePermit;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::sql::Seen;
use crate::refusal::Refusal;
use crate::state::command::tag_hash;

/// Bytes of a short filter, which costs less time and memory than the request that brings it.
pub(crate) const SHORT_BYTES_MAX: usize = 256;

/// Who parses a long filter.
static PARSING: Semaphore = Semaphore::const_new(1);

/// Which messages a consumer wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(i32, String)", into = "(i32, String)")]
pub(crate) enum Filter {
    /// Every message.
    All,
    /// Messages with one of these tags.
    Tags(Arc<Tags>),
    /// Messages that a condition over their properties is true of.
    Sql(Arc<sql::Expression>),
}

/// Tags of a filter.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Tags {
    /// See [`Filter::text`].
    text: String,
    /// Sorted. For each tag: the hash that index entries carry, and where in `text` it begins and ends.
    tags: Vec<(u64, u32, u32)>,
}

impl Tags {
    /// Joins them by `||`. No message has a tag with a bar, but a filter may name one.
    fn new(names: &BTreeSet<&str>) -> Self {
        let (mut text, mut tags) = (String::new(), Vec::with_capacity(names.len()));
        for tag in names {
            if !text.is_empty() {
                let bar = text.ends_with('|') || tag.starts_with('|');
                text.push_str(if bar { " || " } else { "||" });
            }
            tags.push((tag_hash(Some(tag)), text.len() as u32, (text.len() + tag.len()) as u32));
            text.push_str(tag);
        }
        if text == "*" {
            // The tag of that name, among others that are empty; alone it would mean every message.
            text.push_str("||");
        }
        tags.sort_unstable();
        Self { text, tags }
    }

    fn with_hash(&self, hash: u64) -> impl Iterator<Item = &str> {
        let from = self.tags.partition_point(|(own, ..)| *own < hash);
        let same = self.tags[from..].iter().take_while(move |(own, ..)| *own == hash);
        same.map(|(_, begin, end)| &self.text[*begin as usize..*end as usize])
    }

    fn contains(&self, tag: &str) -> bool {
        self.with_hash(tag_hash(Some(tag))).any(|own| own == tag)
    }
}

impl Filter {
    /// Waits until `text` may be parsed, and the caller holds the result until it is. A long filter takes a millisecond, so
    /// they are parsed one at a time, and other requests run in between.
    pub async fn turn_to_parse(text: &str) -> Option<SemaphorePermit<'static>> {
        if text.len() <= SHORT_BYTES_MAX {
            return None;
        }
        // An error means that the semaphore was closed, which nobody does.
        let turn = PARSING.acquire().await.ok();
        tokio::task::yield_now().await;
        turn
    }

    /// Parses a filter expression. One that does not say its type is one of tags; an empty one and `*` want
    /// everything.
    ///
    /// # Errors
    /// An expression that names no tag, or that is not a condition.
    pub fn parse(filter_type: FilterType, text: &str) -> Result<Self, Refusal> {
        if filter_type == FilterType::Sql {
            // As it was sent, so that a column in an error is one of what its author sees.
            let parsed = sql::Expression::parse(text);
            let compiled = parsed.map_err(|error| Refusal::Filter(error.to_string()))?;
            return Ok(Self::Sql(Arc::new(compiled)));
        }
        let text = text.trim();
        if text.is_empty() || text == "*" {
            return Ok(Self::All);
        }
        let tags =
            BTreeSet::from_iter(text.split("||").map(str::trim).filter(|tag| !tag.is_empty()));
        if tags.is_empty() {
            let text = format!("the filter expression {text:?} names no tag");
            return Err(Refusal::Filter(text));
        }
        Ok(Self::Tags(Arc::new(Tags::new(&tags))))
    }

    /// The filter of a subscription, unless it is one that a later version took.
    pub fn of_subscription(subscription: &wire::Subscription) -> Option<Self> {
        Self::parse(subscription.filter_type(), &subscription.expression).ok()
    }

    /// The subscription of those who receive with this filter.
    pub fn subscription(&self) -> wire::Subscription {
        let (filter_type, expression) = self.text();
        wire::Subscription { filter_type: filter_type.into(), expression }
    }

    /// Bytes of its condition; 0 without one.
    pub fn condition_bytes(&self) -> usize {
        if let Self::Sql(condition) = self { condition.source().len() } else { 0 }
    }

    /// Bytes of memory that it takes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Tags(wanted) => wanted.text.len() + size_of_val(&wanted.tags[..]),
            _ => self.condition_bytes(),
        }
    }

    /// Tells filters apart; 0 for the one that wants everything.
    pub fn hash(&self) -> u64 {
        if *self == Self::All {
            return 0;
        }
        let (filter_type, text) = self.text();
        xxh3_64_with_seed(text.as_bytes(), filter_type as u64).max(1)
    }

    /// Whether a message with this tag hash may be wanted.
    pub fn may_match(&self, tag_hash: u64) -> bool {
        match self {
            Self::All | Self::Sql(_) => true,
            Self::Tags(tags) => tags.with_hash(tag_hash).next().is_some(),
        }
    }

    /// Whether a message must be read to know whether it is wanted. Otherwise its tag hash decides,
    /// but for the rare tags with one hash.
    pub fn needs_properties(&self) -> bool {
        matches!(self, Self::Sql(_))
    }

    /// Whether this message is wanted; `is_dead_letter`: it lies among the dead letters of a group.
    pub fn matches_message(&self, message: &wire::Message, is_dead_letter: bool) -> bool {
        match self {
            Self::All => true,
            Self::Tags(wanted) => message.tag.as_ref().is_some_and(|tag| wanted.contains(tag)),
            Self::Sql(condition) => condition.matches(&Seen { message, is_dead_letter }),
        }
    }

    /// The filter as the type and the text of an expression: for equal tags always the same.
    pub fn text(&self) -> (FilterType, String) {
        match self {
            Self::All => (FilterType::Tag, "*".to_owned()),
            Self::Tags(wanted) => (FilterType::Tag, wanted.text.clone()),
            Self::Sql(condition) => (FilterType::Sql, condition.source().to_owned()),
        }
    }
}

impl TryFrom<(i32, String)> for Filter {
    type Error = Refusal;

    fn try_from((filter_type, text): (i32, String)) -> Result<Self, Refusal> {
        Self::parse(FilterType::try_from(filter_type).unwrap_or_default(), &text)
    }
}

impl From<Filter> for (i32, String) {
    fn from(filter: Filter) -> Self {
        let (filter_type, text) = filter.text();
        (filter_type.into(), text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(filter_type: FilterType, text: &str) -> Result<Filter, Refusal> {
        Filter::parse(filter_type, text)
    }

    fn tags(text: &str) -> Filter {
        parse(FilterType::Tag, text).unwrap()
    }

    fn message(tag: Option<&str>) -> wire::Message {
        wire::Message { tag: tag.map(str::to_owned), ..Default::default() }
    }

    #[test]
    fn tags_are_alternatives() {
        let some = tags(" a || b||");
        let wanted = |tag| some.matches_message(&message(tag), false);
        assert!(wanted(Some("a")) && wanted(Some("b")));
        assert!(!wanted(Some("c")) && !wanted(None));
        assert!(some.may_match(tag_hash(Some("a"))) && !some.may_match(tag_hash(None)));
        assert!(!some.needs_properties());
        assert_eq!(tags("*"), Filter::All);
        assert_eq!(tags(""), Filter::All);
        assert!(Filter::All.matches_message(&message(None), false) && Filter::All.may_match(0));
        assert_eq!(parse(FilterType::Unspecified, "b||a").unwrap(), some);
        assert!(matches!(parse(FilterType::Tag, "||"), Err(Refusal::Filter(_))));
    }

    #[test]
    fn a_condition_sees_user_and_system_properties() {
        let message = wire::Message {
            topic: "orders".into(),
            message_id: "01AB".into(),
            tag: Some("t".into()),
            keys: vec!["k1".into(), "k2".into()],
            message_group: Some("g".into()),
            born_ms: Some(3250),
            properties: [("price".into(), "42".into())].into(),
            ..Default::default()
        };
        let seen = |text: &str, is_dead_letter| {
            parse(FilterType::Sql, text).unwrap().matches_message(&message, is_dead_letter)
        };
        let wanted = |text: &str| seen(text, false);
        assert!(wanted("price > 41 AND TAGS = 't'"));
        assert!(wanted("KEYS = 'k1 k2' AND KEYS CONTAINS 'k2'"));
        assert!(wanted("UNIQ_KEY = '01AB' AND __SHARDINGKEY = 'g'"));
        assert!(wanted("BORN_TIMESTAMP = 3250 AND TIMER_DELIVER_MS IS NULL"));
        let origin = "DLQ_ORIGIN_TOPIC = 'orders' AND DLQ_ORIGIN_MESSAGE_ID = '01AB'";
        assert!(seen(origin, true) && !seen(origin, false));
        assert!(!wanted("price > 42") && !wanted("tags = 't'") && !wanted("Price IS NOT NULL"));

        let bare = wire::Message::default();
        let nothing =
            "TAGS IS NULL AND KEYS IS NULL AND UNIQ_KEY IS NULL AND __SHARDINGKEY IS NULL";
        assert!(parse(FilterType::Sql, nothing).unwrap().matches_message(&bare, false));
    }

    #[test]
    fn a_condition_can_not_be_decided_by_a_tag_hash() {
        let filter = parse(FilterType::Sql, " TAGS = 'a'\n").unwrap();
        assert!(filter.may_match(0) && filter.needs_properties());
        assert!(filter.matches_message(&message(Some("a")), false));
        assert!(!filter.matches_message(&message(Some("b")), false));
        assert_eq!(filter.text(), (FilterType::Sql, "TAGS = 'a'".to_owned()));
        assert_eq!(filter, filter.clone());
        assert_ne!(filter, parse(FilterType::Sql, "TAGS = 'b'").unwrap());
    }

    #[test]
    fn what_is_no_condition_is_refused_with_its_column() {
        let refusal = parse(FilterType::Sql, "  a = NULL").unwrap_err();
        let text = refusal.to_string();
        assert!(text.starts_with("filter expression, column 7: expected IS NULL"), "{text}");
        let refusal = parse(FilterType::Sql, "").unwrap_err();
        assert_eq!(refusal.to_string(), "filter expression, column 1: expected a condition");
    }

    #[tokio::test]
    async fn a_short_filter_does_not_wait_for_long_ones() {
        use futures::FutureExt;
        let long = "a".repeat(SHORT_BYTES_MAX + 1);
        let _turn = Filter::turn_to_parse(&long).await.unwrap();
        assert_eq!(PARSING.available_permits(), 0);
        assert!(Filter::turn_to_parse(&long[1..]).now_or_never().is_some());
    }

    #[test]
    fn equal_tags_have_one_text() {
        for (text, canonical) in [
            ("", "*"),
            ("*", "*"),
            ("b || a||b", "a||b"),
            ("*||", "*||"),
            ("* || a", "*||a"),
            ("a| || b", "a| || b"),
        ] {
            assert_eq!(tags(text).text(), (FilterType::Tag, canonical.to_owned()));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_text_of_tags_is_parsed_to_equal_tags(text in "[ab*| ]{0,12}") {
            if let Ok(filter) = parse(FilterType::Tag, &text) {
                let (kind, canonical) = filter.text();
                prop_assert_eq!(parse(kind, &canonical).unwrap(), filter);
            }
        }
    }
}
