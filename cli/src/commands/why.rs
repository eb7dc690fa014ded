//! `raftmq why`: finds the most likely cause of a symptom and suggests the next command to run.
//!
//! This module collects observations from the cluster. The submodules diagnose them without any
//! I/O.

mod lag;
mod liveness;
mod not_writable;
mod slow;

use std::time::Duration;
use std::time::Instant;

use clap::Args;
use clap::Subcommand;
use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_client::AdminError;
use raftmq_client::probe;
use raftmq_proto::raftmq::ClusterStatusResponse;
use raftmq_proto::raftmq::DescribeGroupRequest;
use raftmq_proto::raftmq::DescribeTopicRequest;
use raftmq_proto::raftmq::ListUsersRequest;
use raftmq_proto::raftmq::admin_client::AdminClient;
use serde::Serialize;

use self::not_writable::Sender;
use self::not_writable::TopicSample;
use super::AdminArgs;
use super::EndpointArgs;
use super::cluster;
use super::group::LagView;
use crate::exit::Exit;
use crate::exit::Failure;
use crate::output::OutputArgs;

/// The interval between the two samples from which rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The sample interval for remoting consumers, which commit their offsets only every 5 s.
const REMOTING_SAMPLE_INTERVAL: Duration = Duration::from_secs(6);
/// The number of latency probes. The fastest one counts, so that an outlier is ignored.
const LATENCY_PROBES: usize = 3;

const AFTER_HELP: &str = "\
Examples:
  raftmq why lag readers            a consumer group is lagging
  raftmq why not-writable orders    sends to a topic fail
  raftmq why slow                   send latency is high";

/// Diagnose a problem and suggest the next command to run.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct WhyArgs {
    #[command(subcommand)]
    command: WhyCommand,
    #[command(flatten)]
    endpoint: EndpointArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum WhyCommand {
    /// Explain why a consumer group is lagging
    Lag {
        /// Consumer group to diagnose
        group: String,
    },
    /// Explain why messages cannot be sent to a topic
    NotWritable {
        /// Topic to diagnose
        topic: String,
        /// Also check whether this user may send to the topic; only super users can run this check
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Explain why send latency is high
    Slow,
}

/// The diagnosed cause of a problem and the suggested next step.
#[derive(Debug, Serialize)]
pub struct Diagnosis {
    cause: String,
    /// The command to run next.
    next: String,
    /// The evidence for the diagnosis.
    figures: Vec<String>,
}

pub async fn run(args: WhyArgs) -> Result<(), Failure> {
    let admin = args.admin.admin();
    let diagnosis = match args.command {
        WhyCommand::Lag { group } => {
            let heartbeats = observe_name_servers(&admin, args.endpoint.endpoints()).await;
            liveness::diagnose(&heartbeats, lag::diagnose(&observe_group(&admin, group).await?))
        }
        WhyCommand::NotWritable { topic, user } => {
            let mut observations = observe_topic(&admin, args.endpoint.endpoints(), topic).await?;
            if let Some(name) = user.filter(|_| observations.requires_auth()) {
                let request = ListUsersRequest { this_node: false };
                let users = admin.call(request, AdminClient::list_users).await?.users;
                let user = users.into_iter().find(|user| user.name == name);
                observations.sender = Some(Sender { name, user });
            }
            not_writable::diagnose(&observations)
        }
        WhyCommand::Slow => {
            let heartbeats = observe_name_servers(&admin, args.endpoint.endpoints()).await;
            liveness::diagnose(&heartbeats, slow::diagnose(&observe_sends(&admin).await?))
        }
    };
    args.output.print(&diagnosis, text)
}

fn text(diagnosis: &Diagnosis) -> String {
    let Diagnosis { cause, next, figures } = diagnosis;
    let figures: String = figures.iter().map(|line| format!("  {line}\n")).collect();
    format!("{cause}\nnext: {next}\n\nfigures:\n{figures}")
}

/// Queries the name servers, because only they remember a broker group that is down. Returns no
/// observations if `--broker-group` is set.
async fn observe_name_servers(admin: &Admin, endpoints: Vec<String>) -> liveness::Observations {
    let mut observations = liveness::Observations::default();
    if admin.broker_group().is_some() {
        return observations;
    }
    let responses = endpoints.into_iter().map(async |endpoint| {
        let response = probe::broker_groups(&endpoint).await;
        (endpoint, response)
    });
    for (endpoint, response) in join_all(responses).await {
        let Ok(Some((routes, expired))) = response else { continue };
        observations.alive.extend(routes.into_iter().map(|route| route.group));
        observations.expired.extend(expired.into_iter().map(|name| (name, endpoint.clone())));
    }
    if !observations.expired.is_empty() {
        let reachable = broker_groups(admin).await.unwrap_or_default();
        observations.alive.extend(reachable.into_iter().map(|status| status.group));
    }
    observations
}

/// Samples a consumer group twice, in the broker group where its lag is largest.
async fn observe_group(admin: &Admin, name: String) -> Result<lag::Observations, Failure> {
    // Ignore errors, because not every user may read node status.
    let mut broker_groups = broker_groups(admin).await.unwrap_or_default().into_iter();
    let leaderless = broker_groups.find(|status| cluster::leader(status).is_none());
    if leaderless.is_some() {
        return Ok(lag::Observations { leaderless, ..lag::Observations::default() });
    }
    let request = DescribeGroupRequest { name, this_node: false };
    let parts = admin.query_all(request.clone(), AdminClient::describe_group);
    let parts = parts.await?.into_iter();
    // An ordered topic lives in one broker group, and the others have no progress for it. On a tie,
    // prefer the broker group that has progress.
    let most_lagging = parts.max_by_key(|(_, part)| {
        (LagView::total(&part.progress).lag_count, !part.progress.is_empty())
    });
    let admin = admin
        .for_listed_group(&most_lagging.map_or_else(String::new, |(broker_group, _)| broker_group));
    let describe = async || admin.call(request.clone(), AdminClient::describe_group).await;
    let (before, started_at) = (describe().await?, Instant::now());
    let interval =
        if lag::has_offset_consumer(&before) { REMOTING_SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
    tokio::time::sleep(interval).await;
    let after = describe().await?;
    let broker_group = admin.broker_group().unwrap_or_default().to_owned();
    Ok(lag::Observations {
        leaderless: None,
        broker_group,
        before,
        after,
        interval: started_at.elapsed(),
    })
}

/// Samples a topic twice, preferring a broker group that currently rejects sends.
async fn observe_topic(
    admin: &Admin,
    endpoints: Vec<String>,
    name: String,
) -> Result<not_writable::Observations, Failure> {
    let request = DescribeTopicRequest { name: name.clone(), this_node: false };
    let parts = admin.query_all(request.clone(), AdminClient::describe_topic).await;
    let chosen = parts.map(|parts| {
        let parts = parts.into_iter();
        parts.max_by_key(|(_, part)| !part.refused.is_empty()).unwrap_or_default()
    });
    let (part_name, before) = match chosen {
        Ok((part_name, part)) => (part_name, Ok(part)),
        // A permission error concerns the caller and reveals nothing about the topic.
        Err(
            error @ AdminError::Rejected {
                code: tonic::Code::PermissionDenied | tonic::Code::Unauthenticated,
                ..
            },
        ) => return Err(error.into()),
        Err(error) => (String::new(), Err(error)),
    };
    let (before, started_at) = (TopicSample::from(before), Instant::now());
    let worst = worst_broker_group(admin).await?;
    let admin = admin.for_listed_group(&part_name);
    // A leaderless broker group could not respond, so it may have the topic.
    let may_have_topic = cluster::leader(&worst).is_none() && !before.is_in_one_broker_group();
    let broker_group = match may_have_topic || part_name.is_empty() || worst.group == part_name {
        true => worst,
        false => worst_broker_group(&admin).await?,
    };
    let routes = join_all(endpoints.into_iter().map(async |endpoint| {
        let route = probe::route(&endpoint, &name).await;
        (endpoint, route.map(drop))
    }));
    let (routes, ()) = futures::future::join(routes, tokio::time::sleep(SAMPLE_INTERVAL)).await;
    let after = admin.query_all(request, AdminClient::describe_topic).await;
    // There is exactly one response, unless no broker group had the topic in the first sample.
    let after = after.map(|parts| parts.into_iter().next().unwrap_or_default().1);
    let after = TopicSample::from(after);
    Ok(not_writable::Observations {
        broker_group,
        before,
        after,
        interval: started_at.elapsed(),
        routes,
        topic: name,
        sender: None,
    })
}

async fn observe_sends(admin: &Admin) -> Result<slow::Observations, Failure> {
    let broker_group = worst_broker_group(admin).await?;
    let leader = cluster::leader(&broker_group).map(|leader| leader.client_address.clone());
    let Some(leader) = leader else {
        return Ok(slow::Observations { broker_group, ..slow::Observations::default() });
    };
    let leader_round_trip = probe::round_trip(&leader).await.ok();
    // Time the same read with and without leadership confirmation. The difference is the round trip
    // to a quorum.
    let admin = admin.for_broker_group(broker_group.group.as_str());
    let local = measure_read_latency(&admin, true).await;
    let confirmed = measure_read_latency(&admin, false).await;
    let quorum_round_trip = confirmed.saturating_sub(local);
    Ok(slow::Observations { leader_round_trip, quorum_round_trip, broker_group })
}

/// Returns the selected broker group. Without a selection, returns a leaderless group or else the
/// group with the slowest disk.
async fn worst_broker_group(admin: &Admin) -> Result<ClusterStatusResponse, Failure> {
    let worst = broker_groups(admin).await?.into_iter().max_by_key(|broker_group| {
        let disk_waits = cluster::statuses(broker_group).map(|status| status.disk_wait_ms);
        (cluster::leader(broker_group).is_none(), disk_waits.max())
    });
    worst.ok_or_else(|| {
        let name = admin.broker_group().unwrap_or_default();
        Failure::new(Exit::Unavailable, format!("no node of broker group {name} is reachable"))
    })
}

/// Returns the status of the selected broker group, or of all groups if none is selected.
async fn broker_groups(admin: &Admin) -> Result<Vec<ClusterStatusResponse>, Failure> {
    let (mut broker_groups, _) = cluster::status_of_all_groups(admin).await?;
    broker_groups
        .retain(|broker_group| admin.broker_group().is_none_or(|name| name == broker_group.group));
    Ok(broker_groups)
}

async fn measure_read_latency(admin: &Admin, this_node: bool) -> Duration {
    let mut fastest = Duration::MAX;
    for _ in 0..LATENCY_PROBES {
        let sent_at = Instant::now();
        // No consumer group has an empty name, so the request does almost no work.
        let request = DescribeGroupRequest { name: String::new(), this_node };
        let response = admin.call(request, AdminClient::describe_group).await;
        fastest = fastest.min(sent_at.elapsed());
        // A request that gets no response is already evidence of slowness, so stop probing.
        if !matches!(response, Ok(_) | Err(AdminError::Rejected { .. })) {
            break;
        }
    }
    fastest
}
