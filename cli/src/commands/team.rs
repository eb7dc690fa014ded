//! `raftmq team`: manages the teams that share a cluster.

use std::time::Duration;

use clap::{Args, Subcommand};
use raftmq_client::Admin;
use raftmq_ops::parse;
use raftmq_proto::raftmq::{DeleteTeamRequest, ListTeamsRequest, Team, TeamStatus};
use raftmq_proto::rpc;

use crate::exit::{Exit, Failure};
use crate::output::{self, OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq team create shop --prefix shop- --administrator ann --max-stored-bytes 50GiB
  raftmq team update shop --administrator ann --administrator group:shop --max-topics 20
  raftmq team list
  raftmq team delete shop

Administrators manage the topics, consumer groups and users whose names start with the prefix. Only
a super user changes a team. See docs/guides/teams.md.";

#[derive(Subcommand)]
pub enum TeamCommand {
    /// Create a team
    Create(TeamArgs),
    /// Update a team; omitted settings keep their values
    Update(TeamArgs),
    /// List the teams that you may see, with their usage and their limits
    List,
    /// Delete a team; its topics, consumer groups and users remain, without limits
    Delete {
        /// Team to delete
        name: String,
    },
}

#[derive(Args)]
pub struct TeamArgs {
    /// Name of the team
    name: String,
    /// Start of the names that the team owns [default for a new team: its name and -]
    #[arg(long)]
    prefix: Option<String>,
    /// User, person:NAME or group:NAME that manages these names; may be repeated, and replaces the
    /// current ones; '' removes all
    #[arg(long, value_name = "NAME")]
    administrator: Option<Vec<String>>,
    /// Size of its messages in each broker group at which sends fail; 0 means no limit
    #[arg(long, value_parser = parse::size, value_name = "SIZE")]
    max_stored_bytes: Option<u64>,
    /// Bytes per second that its topics accept in each broker group, such as 10MiB; 0 means no limit
    #[arg(long, value_parser = parse::byte_rate, value_name = "SIZE")]
    max_send_bytes_rate: Option<u32>,
    /// Number of its topics; 0 means no limit
    #[arg(long, value_name = "COUNT")]
    max_topics: Option<u32>,
    /// Number of queues of all its topics; 0 means no limit
    #[arg(long, value_name = "COUNT")]
    max_queues: Option<u32>,
    /// Longest retention time that a topic may set; 0 means no limit
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    max_retention: Option<Duration>,
}

impl TeamArgs {
    /// Returns `team` with the options that were given.
    fn apply_to(self, team: Team) -> Team {
        let retention_ms = self.max_retention.map(|time| time.as_millis() as u64);
        Team {
            name: self.name,
            prefix: self.prefix.unwrap_or(team.prefix),
            administrators: self.administrator.map_or(team.administrators, super::without_empty),
            stored_bytes_max: self.max_stored_bytes.unwrap_or(team.stored_bytes_max),
            send_bytes_rate_max: self.max_send_bytes_rate.unwrap_or(team.send_bytes_rate_max),
            topics_max: self.max_topics.unwrap_or(team.topics_max),
            queues_max: self.max_queues.unwrap_or(team.queues_max),
            retention_max_ms: retention_ms.unwrap_or(team.retention_max_ms),
        }
    }
}

pub(crate) async fn run(
    command: TeamCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        TeamCommand::Create(args) => {
            let defaults = Team { prefix: format!("{}-", args.name), ..Team::default() };
            let team = admin.call(args.apply_to(defaults), rpc::CREATE_TEAM).await?;
            output.print_change(&admin, &team, |Team { name, prefix, .. }| {
                format!("team {name} is created, and owns the names that start with {prefix}")
            })
        }
        TeamCommand::Update(args) => {
            let listed = admin.call(ListTeamsRequest {}, rpc::LIST_TEAMS).await?.teams;
            let mut teams = listed.into_iter().filter_map(|status| status.team);
            let current = teams.find(|team| team.name == args.name).ok_or_else(|| {
                Failure::new(Exit::NotFound, format!("team {} does not exist", args.name))
                    .hint("list the teams with `raftmq team list`")
            })?;
            let team = admin.call(args.apply_to(current), rpc::UPDATE_TEAM).await?;
            output.print_change(&admin, &team, |team| format!("team {} is updated", team.name))
        }
        TeamCommand::List => {
            let listed = admin.call(ListTeamsRequest {}, rpc::LIST_TEAMS).await?;
            let missing = &listed.missing_broker_groups;
            output
                .print_list(&listed, listed.teams.is_empty(), missing, |listed| text(&listed.teams))
        }
        TeamCommand::Delete { name } => {
            let deleted =
                admin.call(DeleteTeamRequest { name: name.clone() }, rpc::DELETE_TEAM).await?;
            output.print_change(&admin, &deleted, |_| {
                format!("team {name} is deleted; its topics, consumer groups and users remain")
            })
        }
    }
}

fn text(teams: &[TeamStatus]) -> String {
    let rows: Vec<_> =
        teams.iter().filter_map(|status| Some((status.team.as_ref()?, status))).collect();
    let limit =
        |max: u64, format: fn(u64) -> String| if max == 0 { "-".to_owned() } else { format(max) };
    let usage = |used: u64, max: u64, format: fn(u64) -> String| match max {
        0 => format(used),
        max => format!("{} of {}", format(used), format(max)),
    };
    let count = |count: u64| count.to_string();
    Table::new(&rows)
        .column("TEAM", |(team, _)| &team.name)
        .column("PREFIX", |(team, _)| &team.prefix)
        .column(">TOPICS", |(team, used)| {
            usage(used.topic_count.into(), team.topics_max.into(), count)
        })
        .column(">QUEUES", |(team, used)| {
            usage(used.queue_count.into(), team.queues_max.into(), count)
        })
        .column(">STORED", |(team, used)| {
            usage(used.stored_bytes, team.stored_bytes_max, output::bytes)
        })
        .column(">MAX RATE", |(team, _)| {
            limit(team.send_bytes_rate_max.into(), |max| output::bytes(max) + "/s")
        })
        .column(">MAX RETENTION", |(team, _)| limit(team.retention_max_ms, output::duration_ms))
        .column("ADMINISTRATORS", |(team, _)| team.administrators.join(","))
        .text_or("there are no teams")
}
