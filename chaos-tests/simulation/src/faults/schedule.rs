//! Injects random faults one after another. Each may hit a move, a drain, a site switch or catalog changes.

use std::sync::Arc;

use futures::future::join;
use raftmq_env::{draw, trace};
use tokio::time::{Instant, sleep};

use super::inject::{heal, inject};
use crate::cluster::Cluster;
use crate::load::backlog;
use crate::operator::moves::Move;
use crate::operator::recovery::Operator;
use crate::operator::{catalog, definitions, sites};
use crate::plan::{Fault, Feature};
use crate::random::{pick, random_duration};

/// Injects faults until the plan's fault phase ends, and heals the cluster. `operators` has one
/// element for each broker group.
pub async fn run(cluster: &Arc<Cluster>, operators: &[Operator]) {
    let plan = &cluster.plan;
    let deadline = Instant::now() + plan.fault_phase;
    while Instant::now() < deadline {
        let (low, high) = plan.between_faults_ms;
        sleep(random_duration(low, high)).await;
        let fault = *pick(&plan.faults).expect("every plan has a fault");
        Box::pin(run_episode(cluster, operators, fault)).await;
    }
    cluster.groups.iter().for_each(|group| heal(group));
    trace::record(format_args!("all faults are healed"));
}

async fn run_episode(cluster: &Arc<Cluster>, operators: &[Operator], fault: Fault) {
    let plan = &cluster.plan;
    let waits_for_moves = matches!(fault, Fault::TestCopy | Fault::IsolatedOwner);
    if plan.has(Feature::SmallDisks) {
        return backlog::fill_and_drain(cluster, hit(operators, fault, &[])).await;
    }
    if fault == Fault::LoseSite {
        cluster.record_coverage("fault LoseSite");
        sites::lose_active_site(cluster).await;
    } else if plan.standby_size > 0 && !fault.needs_healthy_group() && draw().one_in(3) {
        return sites::switch(cluster, hit(operators, fault, &[])).await;
    } else if plan.has(Feature::Moves) && !waits_for_moves && draw().one_in(2) {
        let planned = Move::choose(cluster).await;
        let parties = [planned.source.index, planned.target.index];
        let disruption = hit(operators, fault, &parties);
        // A drain would move the probes of a gray failure, and the input away from its consumers.
        let may_drain = !matches!(fault, Fault::Gray(_)) && !plan.has(Feature::Transactions);
        if may_drain && draw().one_in(6) {
            planned.drain(disruption).await;
        } else {
            planned.run(disruption).await;
        }
    } else if plan.has(Feature::CatalogChanges)
        && !fault.replaces_broker_group()
        && draw().one_in(2)
    {
        let disruption = async {
            // The fault often hits the first change.
            sleep(random_duration(0, 10)).await;
            hit(operators, fault, &[]).await;
        };
        join(disruption, definitions::make_changes(cluster, cluster.groups.iter().collect())).await;
    } else {
        hit(operators, fault, &[]).await;
        if !fault.replaces_broker_group() {
            return;
        }
    }
    catalog::wait_for_convergence(cluster).await;
    definitions::read_all(cluster);
}

/// Injects a fault into a broker group that can survive it, more often into a `preferred` one.
async fn hit(operators: &[Operator], fault: Fault, preferred: &[usize]) {
    let candidates = operators.iter().chain(preferred.iter().map(|index| &operators[*index]));
    let candidates =
        candidates.filter(|operator| operator.group.size > 1 || fault.suits_single_node());
    let operator = pick(candidates).expect("one broker group is replicated");
    trace::record(format_args!("fault {fault:?} hits {}", operator.group.name));
    operator.cluster.record_coverage(&format!("fault {fault:?}"));
    Box::pin(inject(operator, fault)).await;
}
