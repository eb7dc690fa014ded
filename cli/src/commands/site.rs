//! `raftmq site`: shows the standby sites, and moves the cluster between the sites.

use std::path::PathBuf;

use clap::Subcommand;
use raftmq_client::Admin;
use raftmq_ops::site::{self, Role, SiteStatus, promote, rejoin, switch};
use raftmq_ops::status;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::{MissingBrokerGroup, ProblemKind};
use serde_json::json;

use super::cluster::status::check_selection;
use crate::confirm::ConfirmArgs;
use crate::exit::{Exit, Failure};
use crate::output::{self, OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq site status
  raftmq site switch west                          a drill or planned maintenance; loses nothing
  raftmq site promote west                         after the active site was lost
  raftmq site rejoin main --save unshipped.jsonl   when the lost site runs again

See docs/guides/standby.md.";

#[derive(Subcommand)]
pub enum SiteCommand {
    /// Show the role of each site, and what a standby lacks
    Status,
    /// Make a standby the active site while clients run, and the active site a standby
    Switch {
        /// Site that becomes active
        site: String,
    },
    /// Take over from a lost site, without the messages that it had not shipped
    Promote {
        /// Standby site that becomes active
        site: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// List and save the unshipped messages of a replaced site, and make its nodes a standby
    Rejoin {
        /// Site that a promotion has replaced
        site: String,
        /// New file for the unshipped messages, as JSON Lines
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
        /// Delete the unshipped messages without saving them
        #[arg(long, conflicts_with = "save")]
        discard: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(
    command: SiteCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        SiteCommand::Status => show_status(&admin, output).await,
        SiteCommand::Switch { site } => {
            let switched = switch::run(&admin, &site).await?;
            output.print(&json!({ "site": site, "broker_groups": switched }), |_| {
                output::lines(switched.iter().map(|group| {
                    let verb = if group.was_active { "was already" } else { "is now" };
                    let (name, leader_id) = (&group.broker_group, group.leader_id);
                    let voters = output::plural(group.voter_ids.len() as u64, "voter");
                    format!("broker group {name} {verb} active in site {site}: node {leader_id} leads, {voters}")
                }))
            })
        }
        SiteCommand::Promote { site, confirm } => promote(&admin, &site, confirm, output).await,
        SiteCommand::Rejoin { site, save, discard, confirm } => {
            let plan = rejoin::plan(&admin, &site).await?;
            let question = format!("Delete the data of these nodes of site {site}?");
            let count = plan.message_count();
            if count > 0 && save.is_none() && !discard {
                output.report(&plan, rejoin_text)?;
                let text = "nothing was changed, because the unshipped messages would be lost";
                return Err(Failure::usage(text).hint("add --save FILE, or --discard"));
            }
            confirm.confirm(output, &plan, rejoin_text, &question)?;
            let mut saved = String::new();
            if let Some(path) = &save {
                plan.save(path).await?;
                saved =
                    format!("saved {} in {}; ", output::plural(count, "message"), path.display());
            }
            plan.execute().await.map_err(|failure| match &save {
                Some(path) => failure.hint(format!("the messages are saved in {}", path.display())),
                None => failure,
            })?;
            output.print(&plan, |_| format!("{saved}site {site} is a standby, and copies the log"))
        }
    }
}

async fn show_status(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let overview = site::overview(admin).await?;
    check_selection(admin, &overview)?;
    let sites = site::statuses(&overview.broker_groups);
    output.report(&json!({ "sites": sites }), |_| {
        let mut problems = overview.problems();
        problems.retain(|problem| {
            use ProblemKind::{SiteReplaced, StandbyBehind, StandbyDown};
            matches!(problem.kind(), SiteReplaced | StandbyBehind | StandbyDown)
        });
        let separator = if problems.is_empty() { "" } else { "\n" };
        status_table(&sites) + separator + &status::problems_text(&problems)
    })?;
    let available = status::check_available(&overview.broker_groups, &overview.missing);
    overview.broker_groups.iter().try_for_each(site::check_promotion_ended)?;
    let is_served = |name: &str| {
        sites.iter().any(|site| site.broker_group == name && site.role != Role::Replaced)
    };
    if let Some(SiteStatus { broker_group, .. }) =
        sites.iter().find(|site| !is_served(&site.broker_group))
    {
        let text = format!("only replaced nodes of broker group {broker_group} respond");
        return Err(Failure::new(Exit::Unavailable, text).hint("start the promoted site"));
    }
    let is_lost = |site: &SiteStatus| site.role == Role::Active && site.reachable_count == 0;
    let standby = sites.iter().find(|site| site.role == Role::Standby && site.reachable_count > 0);
    match standby.filter(|_| sites.iter().any(is_lost)) {
        Some(SiteStatus { site, .. }) => available.map_err(|failure| {
            let site = shell_quote(site);
            failure.hint(format!("if the active site is lost, run `raftmq site promote {site}`"))
        }),
        None => available,
    }
}

fn status_table(sites: &[SiteStatus]) -> String {
    let lag = |site: &SiteStatus, known: Option<String>| match site.role {
        Role::Standby => known.unwrap_or_else(|| "unknown".to_owned()),
        Role::Active | Role::Replaced => "-".to_owned(),
    };
    Table::new(sites)
        .column("SITE", |site| &site.site)
        .column("BROKER GROUP", |site| &site.broker_group)
        .column("ROLE", |site| match site.role {
            Role::Active => "active",
            Role::Standby if site.is_down => "standby, down",
            Role::Standby if site.is_fetching => "standby, copying",
            Role::Standby => "standby",
            Role::Replaced => "replaced",
        })
        .column(">NODES UP", |site| format!("{} of {}", site.reachable_count, site.node_count))
        .column(">LAG", |site| lag(site, site.lag_ms.map(|ms| format!("{:.1} s", ms as f64 / 1e3))))
        .column(">ENTRIES", |site| lag(site, site.lag_entries.map(|count| count.to_string())))
        .to_string()
}

async fn promote(
    admin: &Admin,
    site: &str,
    confirm: ConfirmArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    if admin.broker_group().is_some() {
        let text = "a promotion covers every broker group that has no leader";
        return Err(Failure::usage(text).hint("remove --broker-group"));
    }
    let plan = promote::plan(admin, site).await?;
    confirm.confirm(output, &plan, promotion_text, &format!("Promote site {site}?"))?;
    plan.execute().await?;
    output.report(&plan, |_| {
        if plan.promoted.is_empty() && plan.unfinished.is_empty() {
            return format!("site {site} had no standby left to promote");
        }
        format!(
            "site {site} is active; its other nodes become voters by themselves, and until then each \
             message has one copy"
        )
    })?;
    let reason =
        format!("it has no leader, and no running node in site {site} has copied all data");
    let missing =
        plan.missing.into_iter().map(|name| MissingBrokerGroup { name, reason: reason.clone() });
    Failure::check_complete(&missing.collect::<Vec<_>>())
}

fn promotion_text(plan: &promote::Plan) -> String {
    let site = &plan.site;
    let mut text = String::new();
    if !plan.promoted.is_empty() {
        let table = Table::new(&plan.promoted)
            .column("BROKER GROUP", |group| &group.broker_group)
            .column(">NODE", |group| group.node_id)
            .column(">LAST ENTRY", |group| group.last_index)
            .column("COMPLETE UNTIL", |group| output::time_ms(group.complete_until_ms));
        text += &output::lines([format!("Site {site} continues from these logs:")]);
        text += &table.to_string();
        text += "Messages that were acknowledged later may be missing. They stay in the old site, \
                 for `raftmq site rejoin`.\n";
    }
    let absent: Vec<_> =
        plan.promoted.iter().flat_map(|group| group.absent_nodes.clone()).collect();
    text + &listed("These nodes do not respond, and may have a longer log", &absent)
        + &listed("These broker groups keep their leader", &plan.running)
        + &listed("These broker groups serve no client until the promotion ends", &plan.unfinished)
        + &listed("These broker groups stay unavailable", &plan.missing)
}

fn rejoin_text(plan: &rejoin::Plan) -> String {
    let topics: Vec<_> = plan.topics.iter().collect();
    let table = Table::new(&topics)
        .column("TOPIC", |(name, _)| name)
        .column(">UNSHIPPED", |(_, topic)| topic.message_count)
        .column("FIRST", |(_, topic)| output::time_ms(topic.first_ms))
        .column("LAST", |(_, topic)| output::time_ms(topic.last_ms));
    table.text_or("The active site has all messages of these nodes.\n")
        + &listed("These nodes delete their data, and copy the active site's", &plan.nodes)
        + &listed(
            "These nodes do not respond, and keep their messages for a later run",
            &plan.absent_nodes,
        )
}

/// Returns a line with `names`, or nothing if there are none.
fn listed(heading: &str, names: &[String]) -> String {
    output::lines((!names.is_empty()).then(|| format!("{heading}: {}", names.join(", "))))
}
