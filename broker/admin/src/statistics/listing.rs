//! Searches, sorts and pages the lists of topics and of consumer groups.

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::page_request::Order;
use tonic::Status;

use crate::handlers::validate_limit;

/// The default number of items in a page.
const COUNT_DEFAULT: u32 = 50;
const COUNT_MAX: u32 = 100;

/// Returns whether the broker, rather than a user, has created the topic.
pub(super) fn is_internal_topic(name: &str) -> bool {
    names::is_system_topic(name) || !names::is_user_topic(name)
}

/// Validates the requested number of items in a page, and returns it or the default.
pub(super) fn page_size(count: u32) -> Result<u32, Status> {
    validate_limit("count", count, COUNT_DEFAULT, COUNT_MAX)
}

/// Validates a request for a page of the list that `key` sorts, and returns the size of the page.
pub(super) fn validate<T: Default>(
    request: &wire::PageRequest,
    key: Key<T>,
) -> Result<u32, Status> {
    let order = request.order();
    if key(&T::default(), order).1.is_none() {
        let text = format!("this list has no order {}; see /v1/openapi.json", order.as_str_name());
        return Err(Status::invalid_argument(text));
    }
    if !request.after.is_empty() && (order != Order::Name || request.reverse) {
        return Err(Status::invalid_argument(
            "`after` requires the order NAME without `reverse`; use `from` instead",
        ));
    }
    page_size(request.count)
}

/// Returns a row's name, and the number by which an order sorts it. The number is `None` if the
/// order does not apply to such rows.
pub(super) type Key<T> = fn(&T, Order) -> (&str, Option<f64>);

pub(super) fn topic_key(topic: &wire::TopicSummary, order: Order) -> (&str, Option<f64>) {
    let number = match order {
        Order::Name => Some(0.0),
        Order::Count => Some(topic.message_count as f64),
        Order::Rate => Some(topic.sent_per_second),
        Order::Queues => Some(topic.queue_count.into()),
        Order::Groups => Some(topic.group_count.into()),
        Order::Size => Some(topic.stored_bytes as f64),
        Order::ByteRate => Some(topic.sent_bytes_per_second() as f64),
        Order::Age | Order::Inflight | Order::Topics | Order::Members => None,
    };
    (&topic.name, number)
}

pub(super) fn group_key(group: &wire::GroupSummary, order: Order) -> (&str, Option<f64>) {
    let number = match order {
        Order::Name => Some(0.0),
        Order::Count => Some(group.lag_count as f64),
        Order::Rate => Some(group.received_per_second),
        Order::Age => Some(group.lag_ms as f64),
        Order::Inflight => Some(group.inflight_count as f64),
        Order::Topics => Some(group.topic_count.into()),
        Order::Members => Some(group.member_count().into()),
        Order::Queues | Order::Groups | Order::Size | Order::ByteRate => None,
    };
    (&group.name, number)
}

/// Filters, sorts and paginates `rows`, which must be sorted by name. Returns the page and the
/// total number of matches.
pub(super) fn page<'a, T: Clone + 'a>(
    rows: impl Iterator<Item = &'a T>,
    request: &wire::PageRequest,
    count: u32,
    key: Key<T>,
) -> (Vec<T>, u64) {
    let text = request.search.to_lowercase();
    let matches = |row: &&T| key(row, Order::Name).0.to_lowercase().contains(&text);
    let mut found: Vec<&T> = rows.filter(matches).collect();
    let number = |row: &T| key(row, request.order()).1.unwrap_or_default();
    found.sort_by(|left, right| number(right).total_cmp(&number(left)));
    if request.reverse {
        found.reverse();
    }
    let total = found.len() as u64;
    let after = found.into_iter().filter(|row| key(row, Order::Name).0 > request.after.as_str());
    let wanted = after.skip(request.from as usize).take(count as usize);
    (wanted.cloned().collect(), total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_searched_and_sorted() {
        let row = |name: &str, message_count, sent_per_second| {
            let name = name.to_owned();
            wire::TopicSummary { name, message_count, sent_per_second, ..Default::default() }
        };
        let rows = [row("Orders", 1, 3.0), row("orders-eu", 5, 2.0), row("payments", 9, 1.0)];
        let names = |search: &str, order: Order, from, count| {
            let mut request =
                wire::PageRequest { search: search.into(), from, ..Default::default() };
            request.set_order(order);
            let (page, total) = page(rows.iter(), &request, count, topic_key);
            (page.into_iter().map(|topic| topic.name).collect::<Vec<_>>().join(" "), total)
        };
        assert_eq!(names("", Order::Name, 1, 1), ("orders-eu".into(), 3));
        assert_eq!(names("ORDERS", Order::Count, 0, 9), ("orders-eu Orders".into(), 2));
        assert_eq!(names("", Order::Rate, 0, 2), ("Orders orders-eu".into(), 3));
        assert_eq!(names("none", Order::Name, 0, 9), (String::new(), 0));
        let mut reversed = wire::PageRequest { reverse: true, ..Default::default() };
        reversed.set_order(Order::Rate);
        assert_eq!(page(rows.iter(), &reversed, 1, topic_key).0[0].name, "payments");
        let next = wire::PageRequest { after: "Orders".to_owned(), ..Default::default() };
        let (next, total) = page(rows.iter(), &next, 1, topic_key);
        assert_eq!((next[0].name.as_str(), total), ("orders-eu", 3));
    }
}
