//! Compares the broker settings of two clusters (`GET_BROKER_CONFIG`).

use std::collections::{BTreeMap, BTreeSet};

use raftmq_client::remoting::{Cluster, RemotingError};
use raftmq_proto::names::shell_quote;
use raftmq_proto::remoting::{Frame, codes};
use serde::Serialize;

use self::Remedy::{Advice, Set};
use crate::parse;

pub(super) type BrokerConfig = BTreeMap<String, String>;

/// The way in which a RaftMQ cluster adopts the value of a RocketMQ setting.
enum Remedy {
    /// The name of the cluster-wide setting, and the unit of RocketMQ's value.
    Set(&'static str, &'static str),
    Advice(&'static str),
}

/// The settings that applications can notice, each with its effect and its remedy.
const COMPARED: [(&str, &str, Remedy); 22] = [
    ("messageDelayLevel", "the delay of each delay level and retry", Set("delay_levels", "")),
    ("maxMessageSize", "which messages are too large", Set("message_size_max", "B")),
    ("timerMaxDelaySec", "the longest delay", Set("delay_max", "s")),
    ("fileReservedTime", "how many hours messages are kept", Set("retention", "h")),
    ("autoCreateTopicEnable", "whether clients create topics", Set("auto_create_topics", "")),
    ("autoCreateSubscriptionGroup", "whether clients create groups", Set("auto_create_groups", "")),
    ("transactionTimeOut", "the time of the first check", Set("transaction_timeout", "ms")),
    (
        "transactionCheckInterval",
        "the time between checks",
        Set("transaction_check_interval", "ms"),
    ),
    ("transactionCheckMax", "when a half message expires", Set("transaction_check_max", "")),
    ("aclEnable", "whether clients need credentials", Advice(ACL_ADVICE)),
    ("useTLS", "whether connections are encrypted", Advice("see docs/guides/tls.md")),
    (
        "flushDiskType",
        "the durability of sends",
        Advice("RaftMQ always flushes a message before it acknowledges it"),
    ),
    ("brokerClusterName", "the -c option of mqadmin", Advice("the broker setting is `cluster`")),
    (
        "brokerPermission",
        "whether clients may send and receive",
        Advice("use `raftmq topic update --permission`"),
    ),
    ("defaultTopicQueueNums", "the queues of new topics", Advice("create topics with --queues")),
    (
        "defaultMessageRequestMode",
        "how consumers share queues",
        Advice("consumers pop with setClientRebalance(false)"),
    ),
    ("rejectTransactionMessage", "whether transactions work", Advice("restrict the topic types")),
    ("msgTraceTopicName", "where traces are stored", Advice("create the source's trace topic")),
    ("traceOn", "whether clients record traces", Advice("disable tracing in the clients")),
    ("enableLmq", "whether light message queues exist", Advice("use lite topics")),
    ("enableMultiDispatch", "which queues a message enters", Advice("send one message per topic")),
    ("messageStorePlugIn", "how messages are stored", Advice("see docs/guides/tiered-storage.md")),
];
const ACL_ADVICE: &str = "convert the users with `raftmq migrate --acl`, and then set require_auth";

/// A setting that changes behaviour, and whose value differs between the clusters.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct SettingDifference {
    /// RocketMQ's name of the setting.
    pub setting: &'static str,
    /// The value in the source cluster.
    pub source: String,
    /// The value in the target cluster.
    pub target: String,
    /// The behavior that the setting controls.
    pub effect: &'static str,
    /// The step that makes a RaftMQ target behave like the source.
    pub next: String,
}

/// Returns the differences between any broker of `from` and any broker of `to`.
pub async fn compare(
    from: &Cluster,
    to: &Cluster,
) -> Result<BTreeSet<SettingDifference>, RemotingError> {
    let sources = read_all(from).await?;
    let targets = read_all(to).await?;
    Ok(sources
        .iter()
        .flat_map(|source| targets.iter().flat_map(|target| differences(source, target)))
        .collect())
}

async fn read_all(cluster: &Cluster) -> Result<BTreeSet<BrokerConfig>, RemotingError> {
    let mut configs = BTreeSet::new();
    for broker in cluster.brokers().await? {
        configs.insert(compared(read(cluster, &broker).await?));
    }
    Ok(configs)
}

/// Returns all settings of one broker.
pub(super) async fn read(cluster: &Cluster, broker: &str) -> Result<BrokerConfig, RemotingError> {
    let response = cluster.call_broker(broker, Frame::request(codes::GET_BROKER_CONFIG)).await?;
    Ok(parse_config(&String::from_utf8_lossy(&response.body)))
}

fn parse_config(text: &str) -> BrokerConfig {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect()
}

/// Returns the part of `config` that is compared.
fn compared(mut config: BrokerConfig) -> BrokerConfig {
    // ACL 1.0 and 2.0 have separate switches.
    let has_acl = ["aclEnable", "authenticationEnabled"]
        .iter()
        .any(|key| config.get(*key).is_some_and(|value| value == "true"));
    config.insert("aclEnable".to_owned(), has_acl.to_string());
    config.retain(|key, _| COMPARED.iter().any(|(setting, ..)| setting == key));
    config
}

fn differences(source: &BrokerConfig, target: &BrokerConfig) -> Vec<SettingDifference> {
    let differences = COMPARED.into_iter().filter_map(|(setting, effect, remedy)| {
        let source = source.get(setting)?.clone();
        let target = target.get(setting)?.clone();
        let is_equivalent = match setting {
            "messageDelayLevel" => parse::durations(&source).ok() == parse::durations(&target).ok(),
            // A higher limit accepts everything that the source has accepted.
            "timerMaxDelaySec" => source.parse::<u64>().ok() <= target.parse().ok(),
            // A port that offers TLS also accepts plaintext by default.
            "useTLS" => source == "false" || target == "true",
            _ => source == target,
        };
        let next = match remedy {
            Set(key, unit) => {
                format!("raftmq config set {key} {}", shell_quote(&format!("{source}{unit}")))
            }
            Advice(text) => text.to_owned(),
        };
        (!is_equivalent).then_some(SettingDifference { setting, source, target, effect, next })
    });
    differences.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_in_behaviour_are_reported() {
        let source = parse_config(
            "messageDelayLevel=60s 1d\nmaxMessageSize=5242880\ntimerMaxDelaySec=5\nlistenPort=1\n\
             authenticationEnabled=true",
        );
        let target = parse_config(
            "messageDelayLevel=1m 24h\nmaxMessageSize=4194304\ntimerMaxDelaySec=10\nlistenPort=2",
        );
        let remedies: Vec<_> = differences(&compared(source), &compared(target))
            .into_iter()
            .map(|found| found.next)
            .collect();
        assert_eq!(remedies, ["raftmq config set message_size_max 5242880B", ACL_ADVICE]);
    }
}
