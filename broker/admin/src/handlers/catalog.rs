//! Changes the cluster-wide settings, the catalog's owner and the members of the cluster.

use std::time::Duration;

use raftmq_core::config::{cluster_setting_text, duration_text};
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use raftmq_state::Rules;
use raftmq_state::retention::LimitsChange;
use tonic::Status;

use super::{impact, run_blocking};

/// The longest duration in a setting, which keeps sums of timestamps from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The lowest `signature_age_max`. With less, not even the request that corrects it might pass.
const SIGNATURE_AGE_MIN_MS: u64 = 10_000;

pub async fn settings(
    node: &Node,
    _: wire::GetClusterSettingsRequest,
) -> Result<wire::ClusterSettings, Status> {
    Ok(node.settings().as_ref().clone())
}

pub async fn update_settings(
    node: &Node,
    request: wire::UpdateClusterSettingsRequest,
) -> Result<wire::UpdateClusterSettingsResponse, Status> {
    let update = request.settings.clone().unwrap_or_default();
    check_ranges(&update)?;
    let rules = Rules::of_group(&node.raft);
    if rules.storable_settings(update.clone()) != update {
        return Err(Status::failed_precondition(format!(
            "expire_unconsumed needs feature level {}, but broker group {} has level {}; finish the \
             upgrade first",
            Rules::CURRENT.level,
            node.config.broker_group,
            rules.level
        )));
    }
    if update.require_auth() {
        check_ports(node)?;
    } else if update.require_auth.is_some()
        && node.catalog_requires_auth()
        && let Some(risk) = node.config.anonymous_access()
    {
        return Err(Status::failed_precondition(format!(
            "without require_auth, {risk}; first restart all nodes with allow_anonymous = true"
        )));
    }
    let previous = node.settings();
    if let Some(key) =
        request.unset.iter().find(|key| cluster_setting_text(&previous, key).is_none())
    {
        return Err(Status::invalid_argument(format!(
            "{key:?} is not a cluster-wide setting; list the settings with `raftmq config show`"
        )));
    }
    let mut catalog = wire::CatalogHeader::clone(&node.catalog());
    raftmq_catalog::settings::pin(&mut catalog, &request);
    let settings = previous.merged(&catalog.settings().unwrap_or_else(|| update.clone()));
    let limits =
        LimitsChange { previous: previous.retention_limits(), next: settings.retention_limits() };
    let exposed_topic_count = if request.execute || limits.previous == limits.next {
        0
    } else {
        run_blocking(node, move |node| Ok(impact::exposed_topic_count(node, limits))).await?
    };
    if request.execute {
        if update.require_auth() && !node.acl.borrow().has_super_user() {
            let text =
                "require_auth needs a super user; first run: raftmq user create NAME --super";
            return Err(Status::failed_precondition(text));
        }
        raftmq_catalog::update_settings(node, request.clone()).await?;
    }
    Ok(wire::UpdateClusterSettingsResponse {
        previous: Some(previous.as_ref().clone()),
        settings: Some(settings),
        exposed_topic_count,
        executed: request.execute,
    })
}

/// Rejects `require_auth` if it could be bypassed, as a node does for its configuration at startup.
fn check_ports(node: &Node) -> Result<(), Status> {
    match node.config.auth_bypass() {
        Some(risk) => Err(Status::failed_precondition(format!(
            "require_auth could be bypassed, because {risk}; set tls_ca first"
        ))),
        None => Ok(()),
    }
}

fn check_ranges(update: &wire::ClusterSettings) -> Result<(), Status> {
    raftmq_core::config::check_message_settings(update).map_err(super::invalid_argument)?;
    for (key, value_ms, min_ms) in [
        (
            "signature_age_max",
            update.signature_age_max_ms.filter(|ms| *ms > 0),
            SIGNATURE_AGE_MIN_MS,
        ),
        ("retention", update.retention_ms, 0),
        ("transaction_timeout", update.transaction_timeout_ms, 1),
        ("transaction_check_interval", update.transaction_check_interval_ms, 1),
        ("delay_max", update.delay_max_ms, 1),
    ] {
        let min = Duration::from_millis(min_ms);
        if let Some(value) = value_ms.map(Duration::from_millis)
            && !(min..=DURATION_MAX).contains(&value)
        {
            return Err(Status::invalid_argument(format!(
                "{key} is {}, but must be between {} and {}",
                duration_text(value),
                duration_text(min),
                duration_text(DURATION_MAX)
            )));
        }
    }
    Ok(())
}

pub async fn transfer(
    node: &Node,
    request: wire::TransferCatalogRequest,
) -> Result<wire::CatalogStatus, Status> {
    raftmq_catalog::transfer(node, request.name).await?;
    Ok(raftmq_catalog::status(node))
}

pub async fn promote(
    node: &Node,
    request: wire::PromoteCatalogRequest,
) -> Result<wire::PromoteCatalogResponse, Status> {
    if request.name != node.config.broker_group {
        return Err(Status::invalid_argument(format!(
            "the request to promote {:?} has reached broker group {}; select that broker group with `broker_group`",
            request.name, node.config.broker_group
        )));
    }
    Ok(raftmq_catalog::promote(node, request.execute).await?)
}

pub async fn admit(
    node: &Node,
    request: wire::AdmitBrokerGroupRequest,
) -> Result<wire::AdmitBrokerGroupResponse, Status> {
    Ok(raftmq_catalog::admit(node, request).await?)
}
