//! Manages teams. The catalog owner checks their prefixes and their limits.

use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_state::teams::validate;
use tonic::Status;

use super::{check_has_teams, create_item, delete_item, run_blocking};
use crate::absent;

pub async fn create(node: &Node, team: wire::Team) -> Result<wire::Team, Status> {
    let team = validate(team).map_err(Status::invalid_argument)?;
    check_has_teams(node, "teams")?;
    create_item(node, &team.name, Definition::Team(team.clone())).await?;
    Ok(team)
}

pub async fn update(node: &Node, team: wire::Team) -> Result<wire::Team, Status> {
    let team = validate(team).map_err(Status::invalid_argument)?;
    raftmq_catalog::change(node, Kind::Team, &team.name, &|current| {
        let current = current.ok_or_else(|| not_found(&team.name))?;
        Ok(current.redefined(Definition::Team(team.clone())))
    })
    .await?;
    Ok(team)
}

pub async fn delete(
    node: &Node,
    request: wire::DeleteTeamRequest,
) -> Result<wire::DeleteTeamResponse, Status> {
    delete_item(node, Kind::Team, &request.name, not_found).await?;
    Ok(wire::DeleteTeamResponse {})
}

pub async fn list(
    node: &Node,
    _: wire::ListTeamsRequest,
    visibility: Visibility,
) -> Result<wire::ListTeamsResponse, Status> {
    run_blocking(node, move |node| {
        let acl = node.state.read().acl.clone();
        let mut visible: Vec<_> = acl.teams().filter(|team| visibility.sees_team(team)).collect();
        visible.sort_by_key(|team| &team.name);
        let teams = visible.into_iter().map(|team| node.state.read().team_status(team)).collect();
        Ok(wire::ListTeamsResponse { teams, ..Default::default() })
    })
    .await
}

fn not_found(name: &str) -> Status {
    let text = format!("team {name} does not exist; list the teams with `raftmq team list`");
    absent::status(Kind::Team, name, text)
}
