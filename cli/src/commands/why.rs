//! `raftmq why`: finds the most likely cause of a symptom and suggests the next command to run.
//!
//! This module collects observations from the cluster. The submodules diagnose them without any
//! I/O.

mod lag;
mod not_writable;
mod silent;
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

use self::not_writable::Described;
use self::not_writable::Sender;
use super::AdminArgs;
use super::EndpointArgs;
use super::cluster;
use super::group::LagView;
use crate::exit::Exit;
use crate::exit::Failure;
use crate::output::OutputArgs;

/// The interval between the two samples from which rates are computed.
const APART: Duration = Duration::from_secs(2);
/// The sample interval for remoting consumers, which commit their offsets only every 5 s.
const APART_CLASSIC: Duration = Duration::from_secs(6);
/// The number of latency probes. The fastest one counts, so that an outlier is ignored.
const ANSWERS: usize = 3;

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
    verb: Verb,
    #[command(flatten)]
    endpoint: EndpointArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum Verb {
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
pub struct Cause {
    cause: String,
    /// The command to run next.
    next: String,
    /// The evidence for the diagnosis.
    figures: Vec<String>,
}

pub async fn run(args: WhyArgs) -> Result<(), Failure> {
    let admin = args.admin.admin();
    let cause = match args.verb {
        Verb::Lag { group } => {
            let silent = of_name_servers(&admin, args.endpoint.endpoints()).await;
            silent::judge(&silent, lag::judge(&of_group(&admin, group).await?))
        }
        Verb::NotWritable { topic, user } => {
            let mut figures = of_topic(&admin, args.endpoint.endpoints(), topic).await?;
            if let Some(name) = user.filter(|_| figures.requires_auth()) {
                let request = ListUsersRequest { this_node: false };
                let users = admin.call(request, AdminClient::list_users).await?.users;
                let user = users.into_iter().find(|user| user.name == name);
                figures.sender = Some(Sender { name, user });
            }
            not_writable::judge(&figures)
        }
        Verb::Slow => {
            let silent = of_name_servers(&admin, args.endpoint.endpoints()).await;
            silent::judge(&silent, slow::judge(&of_sends(&admin).await?))
        }
    };
    args.output.print(&cause, text)
}

fn text(cause: &Cause) -> String {
    let Cause { cause, next, figures } = cause;
    let figures: String = figures.iter().map(|figure| format!("  {figure}\n")).collect();
    format!("{cause}\nnext: {next}\n\nfigures:\n{figures}")
}

/// Queries the name servers, because only they remember a broker group that is down. Returns no
/// observations if `--broker-group` is set.
async fn of_name_servers(admin: &Admin, endpoints: Vec<String>) -> silent::Figures {
    let mut figures = silent::Figures::default();
    if admin.broker_group().is_some() {
        return figures;
    }
    let answers = endpoints.into_iter().map(async |endpoint| {
        let answer = probe::broker_groups(&endpoint).await;
        (endpoint, answer)
    });
    for (endpoint, answer) in join_all(answers).await {
        let Ok(Some((routes, silent))) = answer else { continue };
        figures.heard.extend(routes.into_iter().map(|route| route.group));
        figures.silent.extend(silent.into_iter().map(|name| (name, endpoint.clone())));
    }
    if !figures.silent.is_empty() {
        let answering = broker_groups(admin).await.unwrap_or_default();
        figures.heard.extend(answering.into_iter().map(|it| it.group));
    }
    figures
}

/// Samples a consumer group twice, in the broker group where its lag is largest.
async fn of_group(admin: &Admin, name: String) -> Result<lag::Figures, Failure> {
    // Ignore errors, because not every user may read node status.
    let mut broker_groups = broker_groups(admin).await.unwrap_or_default().into_iter();
    let leaderless = broker_groups.find(|it| cluster::leader(it).is_none());
    if leaderless.is_some() {
        return Ok(lag::Figures { leaderless, ..lag::Figures::default() });
    }
    let request = DescribeGroupRequest { name, this_node: false };
    let parts = admin.each(request.clone(), AdminClient::describe_group);
    let parts = parts.await?.into_iter();
    // An ordered topic lives in one broker group, and the others have no progress for it. On a tie,
    // prefer the broker group that has progress.
    let most = parts
        .max_by_key(|(_, part)| (LagView::of(&part.progress).lag_count, !part.progress.is_empty()));
    let admin = admin.of_part(&most.map_or_else(String::new, |(broker_group, _)| broker_group));
    let describe = async || admin.call(request.clone(), AdminClient::describe_group).await;
    let (before, begin) = (describe().await?, Instant::now());
    let apart = if lag::is_classic(&before) { APART_CLASSIC } else { APART };
    tokio::time::sleep(apart).await;
    let after = describe().await?;
    let broker_group = admin.broker_group().unwrap_or_default().to_owned();
    Ok(lag::Figures { leaderless: None, broker_group, before, after, apart: begin.elapsed() })
}

/// Samples a topic twice, preferring a broker group that currently rejects sends.
async fn of_topic(
    admin: &Admin,
    endpoints: Vec<String>,
    name: String,
) -> Result<not_writable::Figures, Failure> {
    let request = DescribeTopicRequest { name: name.clone(), this_node: false };
    let parts = admin.each(request.clone(), AdminClient::describe_topic).await;
    let chosen = parts.map(|parts| {
        let parts = parts.into_iter();
        parts.max_by_key(|(_, part)| !part.refused.is_empty()).unwrap_or_default()
    });
    let (part_name, before) = match chosen {
        Ok((part_name, part)) => (part_name, Ok(part)),
        // A permission error concerns the caller and reveals nothing about the topic.
        Err(
            error @ AdminError::Refused {
                code: tonic::Code::PermissionDenied | tonic::Code::Unauthenticated,
                ..
            },
        ) => return Err(error.into()),
        Err(error) => (String::new(), Err(error)),
    };
    let (before, begin) = (Described::from(before), Instant::now());
    let worst = worst_broker_group(admin).await?;
    let admin = admin.of_part(&part_name);
    // A leaderless broker group could not respond, so it may have the topic.
    let may_have_it = cluster::leader(&worst).is_none() && !before.is_in_one_broker_group();
    let broker_group = match may_have_it || part_name.is_empty() || worst.group == part_name {
        true => worst,
        false => worst_broker_group(&admin).await?,
    };
    let routes = join_all(endpoints.into_iter().map(async |endpoint| {
        let route = probe::route(&endpoint, &name).await;
        (endpoint, route.map(drop))
    }));
    let (routes, ()) = futures::future::join(routes, tokio::time::sleep(APART)).await;
    let after = admin.each(request, AdminClient::describe_topic).await;
    // There is exactly one response, unless no broker group had the topic in the first sample.
    let after = after.map(|parts| parts.into_iter().next().unwrap_or_default().1);
    let after = Described::from(after);
    Ok(not_writable::Figures {
        broker_group,
        before,
        after,
        apart: begin.elapsed(),
        routes,
        topic: name,
        sender: None,
    })
}

async fn of_sends(admin: &Admin) -> Result<slow::Figures, Failure> {
    let broker_group = worst_broker_group(admin).await?;
    let leader = cluster::leader(&broker_group).map(|leader| leader.client_address.clone());
    let Some(leader) = leader else {
        return Ok(slow::Figures { broker_group, ..slow::Figures::default() });
    };
    let from_here = probe::round_trip(&leader).await.ok();
    // Time the same read with and without leadership confirmation. The difference is the round trip
    // to a quorum.
    let admin = admin.of_broker_group(broker_group.group.as_str());
    let alone = answer_time(&admin, true).await;
    let confirmed = answer_time(&admin, false).await;
    let majority = confirmed.saturating_sub(alone);
    Ok(slow::Figures { from_here, majority, broker_group })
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
    let (mut broker_groups, _) = cluster::of_all(admin).await?;
    broker_groups
        .retain(|broker_group| admin.broker_group().is_none_or(|it| it == broker_group.group));
    Ok(broker_groups)
}

async fn answer_time(admin: &Admin, this_node: bool) -> Duration {
    let mut quickest = Duration::MAX;
    for _ in 0..ANSWERS {
        let asked = Instant::now();
        // No consumer group has an empty name, so the request does almost no work.
        let request = DescribeGroupRequest { name: String::new(), this_node };
        let answer = admin.call(request, AdminClient::describe_group).await;
        quickest = quickest.min(asked.elapsed());
        // A request that gets no response is already evidence of slowness, so stop probing.
        if !matches!(answer, Ok(_) | Err(AdminError::Refused { .. })) {
            break;
        }
    }
    quickest
}
