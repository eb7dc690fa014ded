//! What the ports for clients tell, for machines that reach no admin port.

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

/// Adds the addresses to which the broker at `endpoint` sends clients, and returns what it did not tell.
pub async fn add_routes(
    endpoint: &str,
    topic: Option<&str>,
    targets: &mut BTreeSet<Target>,
) -> Vec<Unchecked> {
    let route = match topic {
        Some(topic) => probe::route(endpoint, topic).await.map_err(|error| error.to_string()),
        None => Err("a broker tells them only in the route of a topic".to_owned()),
    };
    let route = route.map(|route| {
        Vec::from_iter(route.brokers.into_iter().map(|broker| (broker.name, broker.address)))
    });
    let classic = match timeout(ANSWER_LIMIT, Box::pin(classic_addresses(endpoint))).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no answer within {ANSWER_LIMIT:?}")),
    };
    let mut unchecked = Vec::new();
    for (told, is_classic) in [(route, false), (classic, true)] {
        let (version, other_way) = match is_classic {
            true => (4, "sign in as a user who may list the cluster"),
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
                    "the addresses to which {endpoint} sends clients of RocketMQ {version}: {cause}"
                ),
                how: format!("give a name server as --endpoint, or {other_way}"),
            }),
        }
    }
    unchecked
}

/// Each with its broker group: classic routes do not say which node has an address.
async fn classic_addresses(endpoint: &str) -> Result<Vec<(String, String)>, remoting::CallError> {
    let masters = remoting::Cluster::new(endpoint.to_owned()).masters().await?;
    let of_group = |(name, address): (String, String)| {
        (name.rsplit_once('.').map_or(name.as_str(), |(group, _)| group).to_owned(), address)
    };
    Ok(masters.into_iter().map(of_group).collect())
}

/// The certificate and the clock at each address; and when the clocks were asked and had answered.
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

/// The middle of the second that a date of HTTP names, in milliseconds since 1970.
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
