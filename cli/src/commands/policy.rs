//! `raftmq policy`: manages the access control policies of users.

use clap::{Subcommand, ValueEnum};
use raftmq_client::Admin;
use raftmq_proto::names;
use raftmq_proto::raftmq::{ListUsersRequest, Policy, UpdatePoliciesRequest, User};
use raftmq_proto::rpc;

use super::ReadArgs;
use crate::exit::{Exit, Failure};
use crate::logging;
use crate::output::{OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq policy create app --resources 'Topic:orders*' --actions Pub
  raftmq policy create app --resources Topic:invoices,Group:app --actions Sub \\
    --source-ips 10.0.0.0/8
  raftmq policy create app --resources 'Topic:orders-test*' --actions All --decision deny
  raftmq policy list app
  raftmq policy delete app --resources 'Topic:orders*'

Producers need Pub on their topics. Consumers need Sub on their topics and on their consumer group.
The most specific policy decides, and a denial wins a tie. Without a policy, a request is denied.";

#[derive(Subcommand)]
pub enum PolicyCommand {
    /// Allow or deny actions on resources; replaces the user's earlier policy for the same resource
    Create {
        /// User to whom the policy applies
        user: String,
        /// Resources, as Topic:NAME, Group:NAME or Cluster:NAME; a trailing * matches a prefix,
        /// and * alone matches everything
        #[arg(long, value_name = "RESOURCE,…", value_delimiter = ',', required = true)]
        resources: Vec<String>,
        /// Actions to allow or deny: All, or any of Pub, Sub, Create, Update, Delete, Get, List
        #[arg(long, value_name = "ACTION,…", value_delimiter = ',', required = true)]
        actions: Vec<String>,
        /// Client IP addresses and networks to which the policy applies [default: all]
        #[arg(long, value_name = "NETWORK,…", value_delimiter = ',')]
        source_ips: Vec<String>,
        /// Whether the policy allows or denies the actions
        #[arg(long, value_enum, default_value_t, value_name = "DECISION", ignore_case = true)]
        decision: Decision,
        /// Apply the policy only if no other one does, as a Default policy of RocketMQ
        #[arg(long = "default")]
        is_default: bool,
    },
    /// List the policies of one user or of all users
    List {
        /// User whose policies are listed [default: all users]
        user: Option<String>,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Delete a user's policies for the given resources
    Delete {
        /// User whose policies are deleted
        user: String,
        /// Resources whose policies are deleted, written exactly as in `policy create`
        #[arg(long, value_name = "RESOURCE,…", value_delimiter = ',', required = true)]
        resources: Vec<String>,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Decision {
    /// Allow the actions
    #[default]
    Allow,
    /// Deny the actions, unless a more specific policy allows them
    Deny,
}

pub(crate) async fn run(
    command: PolicyCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = match command {
        PolicyCommand::List { user, read } => {
            let request = ListUsersRequest { local: read.local };
            let admin = read.scoped_admin(&admin).await?;
            let mut listed = admin.call(request, rpc::LIST_USERS).await?;
            let users = &mut listed.users;
            let all = users.iter().map(|candidate| candidate.name.as_str());
            let similar = user.as_ref().and_then(|user| names::suggestion(user, all));
            let advice = similar.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
            users.retain(|candidate| user.as_ref().is_none_or(|user| *user == candidate.name));
            if let (Some(user), []) = (&user, &users[..]) {
                return Err(Failure::new(
                    Exit::NotFound,
                    format!("user {user} does not exist{advice}"),
                ));
            }
            return output.print_response(&listed, |listed| text(&listed.users));
        }
        PolicyCommand::Create { user, resources, actions, source_ips, decision, is_default } => {
            let policy = |resource| Policy {
                resource,
                actions: actions.clone(),
                source_ips: source_ips.clone(),
                deny: decision == Decision::Deny,
                is_default,
            };
            let added = resources.into_iter().map(policy).collect();
            UpdatePoliciesRequest { user, removed: Vec::new(), added }
        }
        PolicyCommand::Delete { user, resources } => {
            UpdatePoliciesRequest { user, removed: resources, added: Vec::new() }
        }
    };
    let users = admin.call(ListUsersRequest::default(), rpc::LIST_USERS).await?.users;
    let before = users.into_iter().find(|user| user.name == request.user).unwrap_or_default();
    let user = admin.call(request, rpc::UPDATE_POLICIES).await?;
    for notice in before.policies.iter().filter_map(|old| replacement_notice(old, &user)) {
        logging::print(&format!("warning: {}\n", crate::output::escape(&notice)));
    }
    output.print_change(&admin, &user, |user| text(std::slice::from_ref(user)))
}

/// Returns a notice if `user` has a different policy in place of `old`.
fn replacement_notice(old: &Policy, user: &User) -> Option<String> {
    let is_successor = |new: &&Policy| {
        (&new.resource, new.deny, new.is_default) == (&old.resource, old.deny, old.is_default)
    };
    let new = user.policies.iter().find(is_successor).filter(|_| !user.policies.contains(old))?;
    let text = |policy: &Policy| match &policy.source_ips[..] {
        [] => policy.actions.join(","),
        networks => format!("{} from {}", policy.actions.join(","), networks.join(",")),
    };
    Some(format!(
        "this replaced the earlier policy for {}: it had {}, and now has only {}. To keep an action, \
         list it in --actions too",
        old.resource,
        text(old),
        text(new)
    ))
}

fn text(users: &[User]) -> String {
    let rows = users.iter().flat_map(|user| user.policies.iter().map(move |policy| (user, policy)));
    let rows: Vec<_> = rows.collect();
    Table::new(&rows)
        .column("USER", |(user, _)| &user.name)
        .column("RESOURCE", |(_, policy)| &policy.resource)
        .column("ACTIONS", |(_, policy)| policy.actions.join(","))
        .column("SOURCE IPS", |(_, policy)| policy.source_ips.join(","))
        .column("DECISION", |(_, policy)| if policy.deny { "Deny" } else { "Allow" })
        .column("TYPE", |(_, policy)| if policy.is_default { "Default" } else { "Custom" })
        .text_or("there are no policies: only super users and team administrators have access")
}
