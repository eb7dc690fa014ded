//! Observations that need only client ports, for machines that cannot reach an admin port.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use raftmq_client::{probe, remoting};
use raftmq_proto::remoting::route::broker_group;
use tokio::time::timeout;

use super::{PROBE_TIMEOUT, ProbeTarget};
use crate::diagnose::probes::{ServerInfo, SkippedCheck};
use crate::parse;
use crate::parse::now_ms;

/// Adds the addresses that the broker at `endpoint` advertises to `targets`, and returns the checks
/// that had to be skipped.
pub(crate) async fn add_routes(
    endpoint: &str,
    topic: Option<&str>,
    targets: &mut BTreeSet<ProbeTarget>,
) -> Vec<SkippedCheck> {
    let route = match topic {
        Some(topic) => probe::route(endpoint, topic).await.map_err(|error| error.to_string()),
        None => Err("a broker reveals them only in the route of a topic".to_owned()),
    };
    let route = route.map(|route| {
        route.brokers.into_iter().map(|broker| (broker.name, broker.address)).collect::<Vec<_>>()
    });
    let remoting_route = match timeout(PROBE_TIMEOUT, Box::pin(remoting_addresses(endpoint))).await
    {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {PROBE_TIMEOUT:?}")),
    };
    let mut unchecked = Vec::new();
    for (addresses, is_remoting) in [(route, false), (remoting_route, true)] {
        let (version, alternative) = if is_remoting {
            (4, "authenticate as a user with permission to list the cluster")
        } else {
            (5, "add --topic with a topic that clients use")
        };
        match addresses {
            Ok(mut addresses) => {
                // One port may serve both protocols.
                addresses
                    .retain(|(_, address)| !targets.iter().any(|(_, known, _)| known == address));
                targets.extend(
                    addresses.into_iter().map(|(name, address)| (name, address, is_remoting)),
                );
            }
            Err(cause) => unchecked.push(SkippedCheck {
                what: format!(
                    "the addresses that {endpoint} advertises to RocketMQ {version} clients: \
                     {cause}"
                ),
                how: format!("pass a name server as --endpoint, or {alternative}"),
            }),
        }
    }
    unchecked
}

/// Returns (broker group, address) pairs. Remoting routes do not identify the node behind an
/// address.
async fn remoting_addresses(
    endpoint: &str,
) -> Result<Vec<(String, String)>, remoting::RemotingError> {
    let masters = remoting::Cluster::new(endpoint.to_owned()).masters().await?;
    Ok(masters
        .into_iter()
        .map(|(name, address)| (broker_group(&name).to_owned(), address))
        .collect())
}

/// Reads the certificate expiry and the clock of each server. Also returns the local times just
/// before and after the clock queries, as Unix time in milliseconds.
pub(crate) async fn inspect_servers(addresses: &BTreeSet<&str>) -> (Vec<ServerInfo>, u64, u64) {
    let requested_ms = now_ms();
    let dates = join_all(addresses.iter().map(|address| probe::date(address))).await;
    let responded_ms = now_ms();
    let expiries = addresses
        .iter()
        .map(|address| timeout(PROBE_TIMEOUT, raftmq_transport::fetch_certificate_expiry(address)));
    let expiries = join_all(expiries).await;
    let servers =
        addresses.iter().zip(dates).zip(expiries).map(|((address, date), expiry)| ServerInfo {
            address: (*address).to_owned(),
            certificate_expiry_ms: expiry.ok().and_then(Result::ok),
            clock_ms: date.as_deref().and_then(clock_ms),
        });
    (servers.collect(), requested_ms, responded_ms)
}

/// Parses an HTTP `Date` header into Unix time in milliseconds, choosing the middle of the second.
fn clock_ms(date: &str) -> Option<u64> {
    const MONTHS: [&str; 12] =
        ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let words = date.split(' ').collect::<Vec<_>>();
    let [_, day, month, year, time, "GMT"] = words[..] else { return None };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    let second = std::time::SystemTime::try_from(
        format!("{year}-{month:02}-{day}T{time}Z").parse::<jiff::Timestamp>().ok()?,
    )
    .ok()?;
    parse::unix_time_ms(second + Duration::from_millis(500)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_date_is_parsed_as_unix_time() {
        assert_eq!(clock_ms("Fri, 01 Jan 2021 00:00:00 GMT"), Some(1_609_459_200_500));
        assert_eq!(clock_ms("yesterday"), None);
    }
}
