//! Checks that use only client ports, for machines that cannot reach an admin port.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use raftmq_client::probe;
use raftmq_client::remoting;
use tokio::time::timeout;

use super::ANSWER_LIMIT;
use super::Target;
use super::Unchecked;
use super::judge::Shown;
use crate::quantity;
use crate::quantity::now_ms;

/// Adds the addresses that the broker at `endpoint` advertises to `targets`, and returns the checks
/// that had to be skipped.
pub async fn add_routes(
    endpoint: &str,
    topic: Option<&str>,
    targets: &mut BTreeSet<Target>,
) -> Vec<Unchecked> {
    let route = match topic {
        Some(topic) => probe::route(endpoint, topic).await.map_err(|error| error.to_string()),
        None => Err("a broker reveals them only in the route of a topic".to_owned()),
    };
    let route = route.map(|route| {
        Vec::from_iter(route.brokers.into_iter().map(|broker| (broker.name, broker.address)))
    });
    let classic = match timeout(ANSWER_LIMIT, Box::pin(classic_addresses(endpoint))).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {ANSWER_LIMIT:?}")),
    };
    let mut unchecked = Vec::new();
    for (told, is_classic) in [(route, false), (classic, true)] {
        let (version, other_way) = match is_classic {
            true => (4, "authenticate as a user with permission to list the cluster"),
            false => (5, "add --topic with a topic that clients use"),
        };
        match told {
            Ok(mut told) => {
                // One port may serve both protocols.
                told.retain(|(_, address)| !targets.iter().any(|(_, known, _)| known == address));
                targets.extend(told.into_iter().map(|(name, address)| (name, address, is_classic)));
            }
            Err(cause) => unchecked.push(Unchecked {
                what: format!(
                    "the addresses that {endpoint} advertises to RocketMQ {version} clients: \
                     {cause}"
                ),
                how: format!("pass a name server as --endpoint, or {other_way}"),
            }),
        }
    }
    unchecked
}

/// Returns (broker group, address) pairs. Remoting routes do not identify the node behind an
/// address.
async fn classic_addresses(endpoint: &str) -> Result<Vec<(String, String)>, remoting::CallError> {
    let masters = remoting::Cluster::new(endpoint.to_owned()).masters().await?;
    let of_group = |(name, address): (String, String)| {
        (name.rsplit_once('.').map_or(name.as_str(), |(group, _)| group).to_owned(), address)
    };
    Ok(masters.into_iter().map(of_group).collect())
}

/// Reads the certificate expiry and the clock of each server. Also returns the local times just
/// before and after the clock queries, as Unix time in milliseconds.
pub async fn look(addresses: &BTreeSet<&str>) -> (Vec<Shown>, u64, u64) {
    let asked_ms = now_ms();
    let dates = join_all(addresses.iter().map(|address| probe::date(address))).await;
    let answered_ms = now_ms();
    let ends = addresses
        .iter()
        .map(|address| timeout(ANSWER_LIMIT, raftmq_listener::certificate_end_at(address)));
    let ends = join_all(ends).await;
    let shown = addresses.iter().zip(dates).zip(ends).map(|((address, date), end)| Shown {
        address: (*address).to_owned(),
        certificate_ends_ms: end.ok().and_then(Result::ok),
        clock_ms: date.as_deref().and_then(clock_ms),
    });
    (shown.collect(), asked_ms, answered_ms)
}

/// Parses an HTTP `Date` header into Unix time in milliseconds, choosing the middle of the second.
fn clock_ms(date: &str) -> Option<u64> {
    const MONTHS: [&str; 12] =
        ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let words = Vec::from_iter(date.split(' '));
    let [_, day, month, year, time, "GMT"] = words[..] else { return None };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    let second = quantity::time(&format!("{year}-{month:02}-{day}T{time}Z")).ok()?;
    quantity::since_1970_ms(second + Duration::from_millis(500)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_of_http_is_a_clock() {
        assert_eq!(clock_ms("Fri, 01 Jan 2021 00:00:00 GMT"), Some(1_609_459_200_500));
        assert_eq!(clock_ms("yesterday"), None);
    }
}
