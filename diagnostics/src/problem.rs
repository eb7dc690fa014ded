//! The severity, the default remedy and the runbook of each kind of problem.

use std::cmp::Reverse;
use std::time::Duration;

use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::problem::Severity::{self, Critical, Info, Warning};
use raftmq_proto::raftmq::{ClusterStatusResponse, Problem, ProblemKind};

/// The maximum number of subjects that a node reports for one kind. It bounds the size of a status
/// and the number of series of `raftmq_problem`.
pub const SUBJECTS_MAX: usize = 10;

/// Creates a problem with the severity, the default remedy and the runbook of its `kind`.
///
/// # Panics
/// Panics if `kind` is unspecified.
pub fn new(kind: ProblemKind, subject: impl Into<String>, summary: impl Into<String>) -> Problem {
    let defined = DEFINITIONS.iter().find(|(defined, ..)| *defined == kind);
    let (_, severity, remedy) = defined.expect("every kind has a definition");
    Problem {
        severity: (*severity).into(),
        kind: kind.into(),
        subject: subject.into(),
        summary: summary.into(),
        remedy: (*remedy).to_owned(),
        runbook: format!("docs/runbooks/problems.md#{}", kind.label()),
    }
}

/// Creates the problem of the broker group `name`, of which no leader is reachable for `reason`.
pub fn broker_group_down(name: &str, reason: &str) -> Problem {
    let summary = format!("broker group {name} is unavailable: {reason}");
    new(ProblemKind::BrokerGroupDown, name, summary).with_remedy(down_remedy(name))
}

/// Returns the remedy for the broker group `name`, of which no leader is reachable.
pub fn down_remedy(name: &str) -> String {
    let name = shell_quote(name);
    format!(
        "if its disks are intact, start its nodes. Do not start them with empty disks, because \
         they would form an empty broker group. If a majority of the disks is lost, run `raftmq \
         cluster recover` on a surviving one; if all are lost, run `raftmq backup restore LOCATION \
         --broker-group {name} --data-dir DIRECTORY` (docs/guides/backup.md). To give it up, run \
         `raftmq cluster drain-broker-group {name} --forget`. If it owns the catalog, run \
         `raftmq catalog promote` for another broker group first"
    )
}

/// Sorts `problems` by descending severity, kind and subject. Of several problems with the same kind
/// and subject, it keeps the first.
pub fn normalize(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort_by_cached_key(|problem| {
        (Reverse(problem.severity), problem.kind, problem.subject.clone())
    });
    problems.dedup_by(|next, kept| next.kind == kept.kind && next.subject == kept.subject);
    problems
}

/// Returns the time for which a condition of `kind` must last before a node reports it.
pub fn delay(kind: ProblemKind) -> Duration {
    Duration::from_secs(match kind {
        // After a name server's restart, the leaders register again within 2 s, in any order.
        ProblemKind::NoRoutes => 5,
        ProblemKind::BrokerGroupDown => 10,
        // A single slow write stays in the status for 10 s.
        ProblemKind::DiskSlow => 15,
        _ => 0,
    })
}

/// Returns a sentence that explains why the broker group with `status` has no leader.
pub fn no_leader_text(status: &ClusterStatusResponse) -> String {
    let name = &status.broker_group;
    if !status.has_formed()
        && let Some(own) = status.statuses().next()
    {
        let reason = own.problem_summary(ProblemKind::NodeNotMember).unwrap_or("it is starting");
        return format!("node {} has not joined broker group {name}: {reason}", own.node_id);
    }
    let missing = status.members.iter().filter(|member| member.status.is_none());
    let missing: Vec<_> = missing.map(|member| member.node_id.to_string()).collect();
    let nodes = match &*missing {
        [] => {
            return format!(
                "broker group {name} has no leader, although all its nodes are reachable"
            );
        }
        [one] => format!("node {one} is unreachable"),
        all => format!("nodes {} are unreachable", all.join(", ")),
    };
    let reason = if status.has_quorum() {
        "the others have not elected one yet, which takes two seconds".to_owned()
    } else {
        format!("a majority of {} voters is needed", status.voter_count)
    };
    format!("broker group {name} has no leader: {nodes}, and {reason}")
}

/// Each kind with its severity and its default remedy.
const DEFINITIONS: &[(ProblemKind, Severity, &str)] = &[
    (
        ProblemKind::NoLeader,
        Critical,
        "start the unreachable nodes with their data, or repair the network between the nodes",
    ),
    (ProblemKind::BrokerGroupDown, Critical, "start its nodes, but never with empty disks"),
    (
        ProblemKind::BrokerGroupDetached,
        Critical,
        "run `raftmq catalog admit` at a member, or `raftmq catalog promote` if no member is \
         left",
    ),
    (
        ProblemKind::NoRoutes,
        Critical,
        "start a name server, and check that the leader can reach it",
    ),
    (
        ProblemKind::DiskFull,
        Critical,
        "let consumers catch up, delete unused topics and consumer groups, or enlarge the disks",
    ),
    (
        ProblemKind::WritesStalled,
        Critical,
        "check the disks with `raftmq doctor latency` and the kernel log",
    ),
    (ProblemKind::TopicFull, Critical, "let the topic's consumers catch up, or raise its limit"),
    (
        ProblemKind::EntriesLost,
        Critical,
        "list the entries with `raftmq cluster losses`, and restore or give up their messages",
    ),
    (ProblemKind::LogConflict, Critical, "delete the data of the node whose log is wrong"),
    (
        ProblemKind::CertificateExpired,
        Critical,
        "replace the certificate and its key; the server reloads them within a minute",
    ),
    (
        ProblemKind::NodeUnreachable,
        Warning,
        "if the node is stopped, start it; if it is running, repair the network to its peer \
         port",
    ),
    (
        ProblemKind::NodeNotReady,
        Warning,
        "stop no other node; if this persists, check the node's disk, its CPU limit and its \
         peer port",
    ),
    (
        ProblemKind::NodeNotMember,
        Warning,
        "start the nodes that it waits for, and check that they reach each other's peer ports",
    ),
    (
        ProblemKind::LeaderUnreachable,
        Warning,
        "check the firewall and the MTU between the node and its leader, and whether either \
         process hangs",
    ),
    (ProblemKind::LeaderDemoted, Warning, "check the node's disk, its network and its CPU limit"),
    (
        ProblemKind::DiskLow,
        Warning,
        "find what holds the space with `raftmq cluster disk`, or enlarge the disk",
    ),
    (
        ProblemKind::DiskSlow,
        Warning,
        "check the kernel log and the other users of the disk, or replace the volume",
    ),
    (
        ProblemKind::LogCorrupt,
        Warning,
        "start the other nodes of the broker group, and then replace the faulty volume",
    ),
    (ProblemKind::LogUnverified, Warning, "start the other nodes of the broker group"),
    (
        ProblemKind::SnapshotFailed,
        Warning,
        "the leader retries; check the node's log and its free disk space",
    ),
    (
        ProblemKind::StateDiffers,
        Warning,
        "a node that differs from a quorum rebuilds its state; add or replace no node until \
         then",
    ),
    (ProblemKind::ClockSkew, Warning, "synchronize the clock with NTP; no restart is needed"),
    (
        ProblemKind::ClockJump,
        Warning,
        "correct the clock, or if the broker group was down for that long, run `raftmq cluster \
         accept-clock-jump`",
    ),
    (
        ProblemKind::CertificateExpiring,
        Warning,
        "replace the certificate and its key; the server reloads them within a minute",
    ),
    (
        ProblemKind::NameServerUnavailable,
        Warning,
        "start the name server, list it in `name_servers` on every broker, and check that they \
         can reach it",
    ),
    (
        ProblemKind::CatalogUnavailable,
        Warning,
        "check that its leader reaches the name servers and the peer ports of the catalog owner",
    ),
    (
        ProblemKind::BrokerGroupRejected,
        Warning,
        "admit the broker group with `raftmq catalog admit`, or stop it",
    ),
    (
        ProblemKind::TopicQuarantined,
        Warning,
        "restore the copy with `raftmq topic undelete`, and then consume or delete it",
    ),
    (ProblemKind::RetentionHeld, Warning, "start the other broker group, or forget it"),
    (
        ProblemKind::OutboxBlocked,
        Warning,
        "start the topic's broker group, free its disks, make the topic writable, or raise its \
         limit",
    ),
    (
        ProblemKind::SplitTransaction,
        Warning,
        "move the transaction's inputs into one broker group, and pin them",
    ),
    (
        ProblemKind::MoveFailed,
        Warning,
        "the source keeps retrying; give the target and the catalog owner a leader and free \
         disk space",
    ),
    (
        ProblemKind::TieredStorageFailed,
        Warning,
        "check the object store and `tiered_storage_url`; the node keeps retrying",
    ),
    (
        ProblemKind::BackupOld,
        Warning,
        "run `raftmq backup create LOCATION`, and find out why the scheduled backup fails",
    ),
    (
        ProblemKind::BackupMissing,
        Warning,
        "run `raftmq backup create LOCATION`, and check that the scheduled backup covers all \
         broker groups",
    ),
    (
        ProblemKind::LimitReached,
        Warning,
        "find the noisy client with `raftmq client list`, raise `memory_limit`, or add a broker \
         group",
    ),
    (ProblemKind::RestartWouldFail, Warning, "correct this before the node restarts"),
    (
        ProblemKind::MembersIncomplete,
        Warning,
        "add the other nodes to `members`, and restart the node",
    ),
    (
        ProblemKind::ZonesUnbalanced,
        Warning,
        "spread the nodes over three zones, and set `leader_zone` to one of them",
    ),
    (
        ProblemKind::SettingsDiffer,
        Warning,
        "set the same values on all nodes, and restart them one at a time",
    ),
    (
        ProblemKind::TransactionPending,
        Warning,
        "start a producer that responds to transaction checks, or end the transactions that \
         `raftmq transaction list` shows with `raftmq transaction commit` or `rollback`",
    ),
    (
        ProblemKind::FilterConflict,
        Warning,
        "finish the rollout, or use a separate consumer group for each filter",
    ),
    (
        ProblemKind::SharedClientId,
        Warning,
        "give each process its own instance name (`setInstanceName` in Java, `WithInstance` in \
         Go)",
    ),
    (
        ProblemKind::ClientRejected,
        Warning,
        "correct the client or its permissions; until then it may receive nothing, or drop the \
         messages that it fails",
    ),
    (
        ProblemKind::NoFailoverAddress,
        Warning,
        "put a load balancer in front of the nodes and set `load_balancer`, or set `spare_names` if no \
         application lists or selects queues",
    ),
    (
        ProblemKind::OldBacklog,
        Warning,
        "start the consumers, or delete the subscription with `raftmq subscription delete`",
    ),
    (
        ProblemKind::FilterAbsent,
        Warning,
        "start a member with that filter, or run `raftmq subscription forget-filters`",
    ),
    (
        ProblemKind::AddressUnusable,
        Warning,
        "start the server, or advertise an address that clients can reach",
    ),
    (
        ProblemKind::SharedNameServer,
        Warning,
        "use separate name servers or distinct topic names for each cluster",
    ),
    (ProblemKind::VersionsDiffer, Info, "finish the rolling upgrade, or roll it back"),
    (
        ProblemKind::SettingIgnored,
        Info,
        "remove the value from the configuration, or change the cluster's value with `raftmq \
         config set`",
    ),
    (ProblemKind::SegmentsInherited, Info, "keep that folder until the copy is complete"),
    (ProblemKind::UnorderedConsumer, Info, "register a MessageListenerOrderly in its consumers"),
    (
        ProblemKind::MissingTopic,
        Info,
        "create the topic with `raftmq topic create`, or correct the name in the client, whose \
         address is in the server's log",
    ),
    (
        ProblemKind::StandbyDown,
        Warning,
        "start its nodes, or repair the network between the sites; it then catches up by itself",
    ),
    (
        ProblemKind::StandbyBehind,
        Warning,
        "check the bandwidth between the sites, the disks of the standby, and \
         recovery_bytes_per_second",
    ),
    (
        ProblemKind::SiteReplaced,
        Warning,
        "save its unshipped messages and make it the standby with `raftmq site rejoin`",
    ),
    (
        ProblemKind::MissingConsumerGroup,
        Info,
        "create the consumer group with `raftmq group create`, or correct the name in the \
         client, whose address is in the broker's log",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_definition_and_a_runbook_with_its_severity() {
        let runbooks = include_str!("../../docs/runbooks/problems.md");
        let kinds: Vec<_> = (1..).map_while(|number| ProblemKind::try_from(number).ok()).collect();
        for kind in &kinds {
            let severity = new(*kind, "", "").severity().label();
            let heading = format!("\n## {}\n\n*{severity}.*", kind.label());
            assert!(runbooks.to_lowercase().contains(&heading), "missing: {heading}");
        }
        assert_eq!(runbooks.matches("\n## ").count(), kinds.len());
    }

    #[test]
    fn list_has_the_most_severe_problem_first_and_no_duplicates() {
        let listed = normalize(vec![
            new(ProblemKind::VersionsDiffer, "a", "versions"),
            new(ProblemKind::DiskLow, "a-2", "first report"),
            new(ProblemKind::DiskLow, "a-1", "other node"),
            new(ProblemKind::DiskLow, "a-2", "second report"),
            new(ProblemKind::NoLeader, "a", "leader"),
        ]);
        let summaries: Vec<_> = listed.iter().map(|problem| problem.summary.as_str()).collect();
        assert_eq!(summaries, ["leader", "other node", "first report", "versions"]);
    }
}
