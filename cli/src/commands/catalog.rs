//! `raftmq catalog`: moves the ownership of the catalog, and admits broker groups.

use clap::Subcommand;
use raftmq_client::Admin;
use raftmq_proto::raftmq::catalog_entry::Kind;
use raftmq_proto::raftmq::{
    AdmitBrokerGroupRequest, AdmitBrokerGroupResponse, PromoteCatalogRequest,
    PromoteCatalogResponse, TransferCatalogRequest,
};
use raftmq_proto::rpc;

use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::{self, OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq catalog transfer broker-a    before maintenance of the owner
  raftmq catalog promote broker-b     after the owner was lost
  raftmq catalog admit broker-c       after broker-c was restored from a backup

`raftmq cluster status` shows the owner and the revision of each broker group. See
docs/guides/catalog.md.";

#[derive(Subcommand)]
pub enum CatalogCommand {
    /// Move the catalog from its running owner to another broker group
    Transfer {
        /// Broker group that becomes the owner
        name: String,
    },
    /// Make a broker group's copy the catalog, after the owner was lost
    Promote {
        /// Broker group that becomes the owner; it must have the newest copy
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Add a running broker group that has data, and replace its definitions with the cluster's
    Admit {
        /// Broker group that the cluster currently rejects
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(
    command: CatalogCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        CatalogCommand::Transfer { name } => {
            let status = admin.call(TransferCatalogRequest { name }, rpc::TRANSFER_CATALOG).await?;
            output.print_change(&admin, &status, |status| {
                format!("broker group {} owns the catalog", status.owner)
            })
        }
        CatalogCommand::Promote { name, confirm } => {
            promote(&admin.for_broker_group(&name), &name, confirm, output).await
        }
        CatalogCommand::Admit { name, confirm } => admit(&admin, &name, confirm, output).await,
    }
}

async fn promote(
    admin: &Admin,
    name: &str,
    confirm: ConfirmArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = |execute| PromoteCatalogRequest { name: name.to_owned(), execute };
    let preview = admin.call(request(false), rpc::PROMOTE_CATALOG).await?;
    confirm.confirm_response(
        output,
        &preview,
        promotion_text(name, &preview),
        &format!("Promote broker group {name}?"),
    )?;
    // The lost owner is expected to be missing, and the preview has named it.
    let promoted = admin.ignoring_missing().call(request(true), rpc::PROMOTE_CATALOG).await?;
    output.print_response(&promoted, |_| format!("broker group {name} owns the catalog"))
}

fn promotion_text(name: &str, preview: &PromoteCatalogResponse) -> String {
    let previous = preview.previous.clone().unwrap_or_default();
    let mut lines = vec![
        format!(
            "The copy in broker group {name}, at revision {}, becomes the catalog.",
            previous.revision
        ),
        format!(
            "Any later change by its owner, {}, is discarded, including revoked access. So is any \
             other change that this copy lacks.",
            previous.owner
        ),
    ];
    if preview.founds_cluster {
        lines.push(format!(
            "{name} is detached, so it founds a new cluster. The old cluster is not changed."
        ));
    }
    if !preview.followers.is_empty() {
        lines.push(format!("These broker groups follow at once: {}", preview.followers.join(", ")));
    }
    if !preview.absent.is_empty() {
        let condition = if preview.founds_cluster {
            ""
        } else {
            " if they are restored or have discarded changes"
        };
        lines.push(format!(
            "These broker groups need `raftmq catalog admit`{condition}: {}",
            preview.absent.join(", ")
        ));
    }
    output::lines(lines)
}

async fn admit(
    admin: &Admin,
    name: &str,
    confirm: ConfirmArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = AdmitBrokerGroupRequest { name: name.to_owned(), ..Default::default() };
    let preview = admin.call(request.clone(), rpc::ADMIT_BROKER_GROUP).await?;
    confirm.confirm_response(
        output,
        &preview,
        admission_text(name, &preview),
        &format!("Admit broker group {name}?"),
    )?;
    let request =
        AdmitBrokerGroupRequest { execute: true, fingerprint: preview.fingerprint, ..request };
    let admitted = admin.call(request, rpc::ADMIT_BROKER_GROUP).await?;
    output.print_change(admin, &admitted, |_| {
        format!("broker group {name} is a member of the cluster")
    })
}

fn admission_text(name: &str, preview: &AdmitBrokerGroupResponse) -> String {
    let role = if preview.replaces_member {
        "replaces the stopped member of that name"
    } else {
        "joins the cluster"
    };
    let settings = preview.settings.clone().unwrap_or_default();
    let values = ["retention", "retention_size", "require_auth"].map(|key| {
        format!(
            "{key} = {}",
            raftmq_broker::cluster_setting_text(&settings, key).unwrap_or_default()
        )
    });
    let mut text = output::lines([
        format!("Broker group {name} at {} {role}.", preview.peer_address),
        format!(
            "It keeps {}, which consumers can then receive.",
            output::plural(preview.kept_message_count, "message")
        ),
        format!("The cluster's settings apply to it: {} (0 means unlimited).", values.join(", ")),
        "The cluster's users, consumer groups and topics, with their retentions, replace its own."
            .to_owned(),
    ]);
    if preview.removed_count > 0 {
        let table = Table::new(&preview.removed)
            .column(
                "CHANGE",
                |item| if item.kind() == Kind::Topic { "quarantine" } else { "remove" },
            )
            .column("KIND", |item| item.kind().noun())
            .column("NAME", |item| &item.name)
            .column(">MESSAGES", |item| item.message_count);
        text += &format!("It loses {}:\n{table}", output::plural(preview.removed_count, "item"));
    }
    if preview.removed.iter().any(|item| item.message_count > 0) {
        text += "Quarantined messages stay until `raftmq topic undelete NAME-quarantined` restores them.\n";
    }
    text
}
