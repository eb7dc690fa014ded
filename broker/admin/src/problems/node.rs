//! Checks the disk, the certificate, the limits and the configuration of this node.

use std::cmp::Reverse;
use std::time::Duration;

use raftmq_core::admission::disk::DiskUsage;
use raftmq_core::config::duration_text;
use raftmq_core::node::Node;
use raftmq_diagnostics::problem;
use raftmq_proto::names;
use raftmq_proto::raftmq::{MissingTopic, Problem, ProblemKind};
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_transport::rejections;

use super::{RejectedClients, StrandedProducers, report};

const INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the node reads its configuration file and its certificates.
const CONFIGURATION_INTERVAL: Duration = Duration::from_secs(10);
const HOUR_MS: u64 = 3_600_000;
/// The remaining lifetime below which a certificate is reported.
const CERTIFICATE_NOTICE_MS: u64 = 14 * 24 * HOUR_MS;
/// The age up to which a backup is recent.
const BACKUP_AGE_MAX_MS: u64 = 48 * HOUR_MS;
/// The longest wait for the disk that is not reported.
const DISK_WAIT_MAX_MS: u64 = 1000;
/// The maximum number of missing topics or consumer groups that a summary names.
const NAMES_MAX: usize = 10;

/// The kinds that [`find`] returns.
const KINDS: [ProblemKind; 11] = [
    ProblemKind::DiskLow,
    ProblemKind::DiskSlow,
    ProblemKind::CertificateExpiring,
    ProblemKind::CertificateExpired,
    ProblemKind::TopicFull,
    ProblemKind::LimitReached,
    ProblemKind::BackupOld,
    ProblemKind::MissingTopic,
    ProblemKind::MissingConsumerGroup,
    ProblemKind::ClientRejected,
    ProblemKind::NoFailoverAddress,
];

/// Runs the checks. Never returns.
pub(super) async fn run(node: &Node) {
    let resources = async {
        loop {
            report(node, &KINDS, &find(node));
            sleep_aligned(INTERVAL).await;
        }
    };
    let configuration = async {
        loop {
            sleep_aligned(CONFIGURATION_INTERVAL).await;
            node.spawn_blocking(check_restart).await;
        }
    };
    tokio::join!(resources, configuration);
}

fn find(node: &Node) -> Vec<Problem> {
    let name = node.config.broker_name();
    let status = node.raft.status();
    let mut found = limit_problems(&name);
    if status.disk_wait_ms > DISK_WAIT_MAX_MS {
        let summary =
            format!("a write of {name} has waited for the disk for {} ms", status.disk_wait_ms);
        found.push(problem::new(ProblemKind::DiskSlow, &name, summary));
    }
    // An expiry of 0 means that the node has no certificate.
    if status.certificate_ends_ms > 0 {
        let certificate = format!("the certificate in {} of {name}", status.certificate);
        found.extend(certificate_problem(
            &name,
            &certificate,
            status.certificate_ends_ms,
            status.clock_ms,
        ));
    }
    let disk = DiskUsage::from_status(status);
    if disk.is_nearly_full() {
        found.push(problem::new(ProblemKind::DiskLow, &name, disk.to_string()));
    }
    found.extend(check_backup(node));
    found.extend(missing_topics_problem(&name, node.missing_topics()));
    let mut groups = node.missing_consumer_groups();
    // An operator cannot create the consumer groups of JMS queues and subscriptions.
    groups.retain(|group| !names::is_derived_group(&group.name));
    if let Some(listed) = most_requested(groups) {
        let summary =
            format!("consumers are rejected because their consumer group does not exist: {listed}");
        found.push(problem::new(ProblemKind::MissingConsumerGroup, &name, summary));
    }
    found.extend(node.extension::<StrandedProducers>().problem(&node.config.broker_group));
    let rejected = node.extension::<RejectedClients>().summary();
    found.extend(rejected.map(|summary| problem::new(ProblemKind::ClientRejected, &name, summary)));
    found
}

/// Returns one problem for each full topic, and one for all limits of the node `name`.
fn limit_problems(name: &str) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut limits_of_node = Vec::new();
    for rejection in rejections::lasting() {
        let seconds = rejection.duration.as_secs();
        let counted = format!("{} rejections in {seconds} s", rejection.count);
        match rejection.topic {
            Some(topic) => problems.push(problem::new(
                ProblemKind::TopicFull,
                topic,
                counted + " at the topic's size limit",
            )),
            None => limits_of_node.push(format!("{counted}: {}", rejection.error)),
        }
    }
    if !limits_of_node.is_empty() {
        problems.push(problem::new(ProblemKind::LimitReached, name, limits_of_node.join(". ")));
    }
    problems
}

/// Returns the problem of `subject` if its `certificate` expires soon or has expired. Both times are
/// Unix times in milliseconds.
pub fn certificate_problem(
    subject: &str,
    certificate: &str,
    expiry_ms: u64,
    now_ms: u64,
) -> Option<Problem> {
    match expiry_ms.saturating_sub(now_ms) {
        0 => Some(problem::new(
            ProblemKind::CertificateExpired,
            subject,
            format!("{certificate} has expired"),
        )),
        left_ms @ ..CERTIFICATE_NOTICE_MS => {
            let summary = format!("{certificate} expires in {}", hours_text(left_ms));
            Some(problem::new(ProblemKind::CertificateExpiring, subject, summary))
        }
        _ => None,
    }
}

fn check_backup(node: &Node) -> Option<Problem> {
    node.leading_term()?;
    let age_ms = node.wall_time().ms_since(node.backup_begun_at()?);
    let name = &node.config.broker_group;
    (age_ms > BACKUP_AGE_MAX_MS).then(|| {
        let summary =
            format!("the newest backup of broker group {name} is {} old", hours_text(age_ms));
        problem::new(ProblemKind::BackupOld, name, summary)
    })
}

/// Returns the problem of `server` if clients have asked it for `topics` that do not exist.
pub fn missing_topics_problem(server: &str, mut topics: Vec<MissingTopic>) -> Option<Problem> {
    // A reply to a temporary queue whose client has left is no configuration error.
    topics.retain(|topic| !names::is_ephemeral(&topic.name));
    let summary = format!("clients request topics that do not exist: {}", most_requested(topics)?);
    // Clients choose the names, so they must not become label values.
    Some(problem::new(ProblemKind::MissingTopic, server, summary))
}

/// Lists the most requested names, or returns `None` if there are none.
fn most_requested(mut missing: Vec<MissingTopic>) -> Option<String> {
    missing.sort_by_key(|item| Reverse(item.requests));
    let texts = missing
        .iter()
        .take(NAMES_MAX)
        .map(|item| format!("{} (requests: {})", item.name, item.requests));
    (!missing.is_empty()).then(|| texts.collect::<Vec<_>>().join(", "))
}

/// Formats a duration in whole hours, rounded up.
fn hours_text(ms: u64) -> String {
    duration_text(Duration::from_millis(ms.next_multiple_of(HOUR_MS)))
}

/// Reports whether the node would fail to restart. Blocks on its configuration files.
fn check_restart(node: &Node) {
    let error = node.config.settings.as_ref().and_then(|settings| settings.restart_error());
    let summary =
        error.map(|error| format!("{} would fail to restart: {error}", node.config.broker_name()));
    node.raft.problems.update(ProblemKind::RestartWouldFail, summary);
}
