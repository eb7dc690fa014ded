//! Forks the catalog of a secured cluster by starting its owner on disks from before a revocation.
//!
//! A *holder* is a broker group whose disk keeps the revocation. Once a holder runs again, the broker
//! groups that still have the user must be fenced. A promotion and admissions must then repair them.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::{Process, draw, fs, trace};
use raftmq_proto::{names, raftmq as wire};
use tokio::time::{Instant, sleep};

use super::admin::{self, admin};
use super::world::{BrokerGroup, MEMBERS, NAME_SERVERS, World, operator, pick};
use super::{checks, faults};
use crate::cluster::eventually;

/// The name with which `--plan` selects this simulation.
pub const PLAN: &str = "forks";
/// The property that the simulation checks.
pub const PROPERTY: &str = "a fork of the catalog that lacks a revocation is fenced and repairable";

/// The user that the operator revokes.
const USER: &str = "revoked";
/// The time in which every leader registers and fetches the catalog at least once.
const ROUND: Duration = Duration::from_secs(3);
/// The time after which every outdated broker group must be fenced.
const QUIET_PERIOD: Duration = Duration::from_secs(20);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a running broker group.
struct View {
    index: usize,
    name: String,
    catalog: Arc<wire::CatalogHeader>,
    fence: wire::Fence,
    has_user: bool,
    /// Whether its own copy lists it, which is not the case after a restore.
    is_member: bool,
    problem: String,
}

impl View {
    fn is_fenced(&self) -> bool {
        self.fence != wire::Fence::None
    }

    fn is_owner(&self) -> bool {
        self.catalog.owner().is_some_and(|owner| owner.name == self.name)
    }

    fn lists(&self, other: &Self) -> bool {
        self.catalog.member_named(&other.name).is_some()
    }
}

struct Scenario<'a> {
    world: &'a World,
    /// The broker groups that keep the revocation, in the order in which they have joined.
    holders: Vec<usize>,
    /// The rolled-back broker groups, each with the process whose disk has its older data.
    disk_copies: Vec<(usize, Process)>,
    steps: Vec<String>,
}

/// Runs the scenario of one seed.
pub async fn run(world: &World) {
    let mut scenario =
        Scenario { world, holders: Vec::new(), disk_copies: Vec::new(), steps: Vec::new() };
    if let Err(error) = Box::pin(scenario.run()).await {
        trace::violation(format_args!("{error:#}\n{}", scenario.describe()));
    }
}

impl Scenario<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let owner = Box::pin(self.found_cluster()).await?;
        let lagging = (owner + 1) % MEMBERS.end;
        let member = (owner + 2) % MEMBERS.end;
        Box::pin(self.revoke(owner, lagging, member)).await?;
        // The first holder remains a member, so that the repair can promote it.
        let backup = match self.holders.get(1) {
            Some(joiner) if draw().one_in(3) => {
                Box::pin(faults::back_up(self.world, *joiner)).await
            }
            _ => None,
        };
        Box::pin(self.fork(owner, lagging)).await?;
        if let Some(backup) = backup {
            self.record(format!("broker-{} is restored", self.holders[1]));
            Box::pin(faults::restore(self.world, self.holders[1], backup)).await;
        } else {
            Box::pin(self.start_holders()).await;
        }
        sleep(QUIET_PERIOD).await;
        self.check_fences()?;
        Box::pin(self.repair()).await
    }

    /// Starts the cluster, creates the user, and returns the owner.
    async fn found_cluster(&mut self) -> anyhow::Result<usize> {
        let world = self.world;
        world.heal().await;
        checks::wait_for_convergence(world).await;
        let Some(owner) = faults::owner(world) else { anyhow::bail!("the catalog has no owner") };
        self.record(format!("broker-{owner} founds the cluster"));
        let name = operator().access_key;
        let has_operator = || {
            world
                .leader(owner)
                .is_some_and(|(_, node)| node.state().read().acl.user(&name).is_some())
        };
        anyhow::ensure!(eventually(STEP_TIMEOUT, has_operator).await, "there is no first user");
        anyhow::ensure!(admin::create_user(world, owner, USER).await, "failed to create the user");
        checks::wait_for_convergence(world).await;
        Ok(owner)
    }

    /// Copies disks, and then revokes the user while `lagging` is down.
    async fn revoke(&mut self, owner: usize, lagging: usize, member: usize) -> anyhow::Result<()> {
        let has_late_join = !draw().one_in(3);
        self.copy_disk(owner)?;
        if has_late_join && draw().one_in(3) {
            self.copy_disk(member)?;
        } else {
            self.holders.push(member);
        }
        self.stop(lagging);
        if has_late_join {
            let joiner = self.join().await;
            anyhow::ensure!(self.is_registered(joiner), "broker-{joiner} failed to join");
            self.holders.push(joiner);
        }
        if draw().one_in(3) {
            let target = pick(self.holders.clone()).unwrap_or(member);
            self.transfer(owner, target).await;
        }
        self.record("the user is revoked".to_owned());
        admin!(self.world, owner, delete_user, wire::DeleteUserRequest { name: USER.to_owned() })?;
        let is_revoked = || self.views().iter().all(|view| !view.has_user);
        anyhow::ensure!(
            eventually(STEP_TIMEOUT, is_revoked).await,
            "the revocation did not spread"
        );
        Ok(())
    }

    /// Runs the cluster on the older disks, without the holders. A change may fail there.
    async fn fork(&mut self, owner: usize, lagging: usize) -> anyhow::Result<()> {
        let world = self.world;
        world.counts.lock().faults += 1;
        self.stop_all();
        if draw().one_in(2) {
            self.record("the name servers restart".to_owned());
            for host in NAME_SERVERS {
                world.kill(host);
                world.start_name_server(host);
            }
        }
        for (index, copy) in std::mem::take(&mut self.disk_copies) {
            self.restore_disk(index, &copy)?;
            self.start(index).await;
        }
        self.start(lagging).await;
        sleep(ROUND).await;
        // The fork's revision may end up below, at or above the holders' revision.
        for number in 0..draw().between(0, 4) {
            let is_created =
                admin::create_topic(world, owner, &format!("fork-{number}"), false).await;
            self.record(format!("the fork creates a topic (succeeded: {is_created})"));
        }
        if draw().one_in(3) {
            let is_created = admin::create_user(world, owner, "fork").await;
            self.record(format!("the fork creates a user (succeeded: {is_created})"));
        }
        // Without a registered owner, the new broker group could found a second cluster.
        if draw().one_in(4) && self.is_registered(owner) {
            self.join().await;
        }
        if draw().one_in(4) {
            self.transfer(owner, lagging).await;
        }
        if draw().one_in(2) {
            self.stop(owner);
        }
        Ok(())
    }

    /// Starts all holders, or only the one that has joined last.
    async fn start_holders(&mut self) {
        let mut returning = self.holders.clone();
        if draw().one_in(2) {
            returning = returning.split_off(returning.len() - 1);
        }
        if draw().one_in(4) {
            let promoted = returning.remove(0);
            returning.extend(self.stop_all());
            self.start(promoted).await;
            sleep(ROUND).await;
            self.promote(promoted).await;
        }
        for index in returning {
            self.start(index).await;
        }
    }

    /// Checks that the user has access only to broker groups that have no contact with a holder.
    fn check_fences(&self) -> anyhow::Result<()> {
        let views = self.views();
        for holder in views.iter().filter(|view| self.holders.contains(&view.index)) {
            anyhow::ensure!(!holder.has_user, "{} has lost the revocation", holder.name);
            for other in views.iter().filter(|view| view.has_user && !view.is_fenced()) {
                let is_discoverable = holder.is_member
                    && (holder.lists(other) || other.lists(holder))
                    || self.is_registered(other.index);
                anyhow::ensure!(
                    !is_discoverable,
                    "{} still accepts the user, although {} has the revocation",
                    other.name,
                    holder.name
                );
            }
        }
        Ok(())
    }

    /// Promotes a holder unless one already owns the catalog, and admits the diverged broker groups.
    async fn repair(&mut self) -> anyhow::Result<()> {
        self.record("the repair starts all broker groups".to_owned());
        let count = self.world.broker_groups.lock().len();
        for index in 0..count {
            self.world.start(index).await;
        }
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        let mut is_promoted = false;
        loop {
            sleep(ROUND).await;
            let views = self.views();
            // An owner that has made no change on its older disk catches up by itself.
            let holders = views.iter().filter(|view| !view.has_user && view.is_member);
            let owners = holders.filter(|view| view.is_owner() && !view.is_fenced());
            let owner = owners.max_by_key(|view| view.catalog.version().epoch);
            let version = owner.map(|owner| owner.catalog.version());
            let is_repaired = |view: &View| {
                Some(view.catalog.version()) == version
                    && view.is_member
                    && !view.is_fenced()
                    && !view.has_user
            };
            if views.iter().all(is_repaired) {
                return Ok(());
            }
            anyhow::ensure!(Instant::now() < deadline, "the repair exceeded {REPAIR_TIMEOUT:?}");
            let Some(owner) = owner else {
                for holder in self.holders.clone() {
                    is_promoted = is_promoted || self.promote(holder).await;
                }
                continue;
            };
            for view in &views {
                if !view.is_member || !owner.catalog.descends_from(view.catalog.version()) {
                    self.admit(owner.index, &view.name).await;
                }
            }
        }
    }

    async fn start(&mut self, index: usize) {
        self.record(format!("broker-{index} starts"));
        Box::pin(self.world.start(index)).await;
    }

    fn stop(&mut self, index: usize) {
        self.record(format!("broker-{index} stops"));
        self.world.kill_broker_group(index);
    }

    /// Stops the running broker groups, and returns them.
    fn stop_all(&mut self) -> Vec<usize> {
        let running: Vec<_> = self.views().iter().map(|view| view.index).collect();
        for index in &running {
            self.stop(*index);
        }
        running
    }

    /// Starts a new broker group, gives it time to join, and returns its index.
    async fn join(&mut self) -> usize {
        let index = self.world.broker_groups.lock().len();
        self.world.broker_groups.lock().push(BrokerGroup::new(index, 1));
        self.start(index).await;
        let has_joined = eventually(STEP_TIMEOUT, || self.is_registered(index)).await;
        self.record(format!("broker-{index} joins (succeeded: {has_joined})"));
        index
    }

    async fn transfer(&mut self, owner: usize, target: usize) {
        self.record(format!("broker-{owner} is asked to transfer the catalog to broker-{target}"));
        admin::transfer(self.world, owner, target).await;
        sleep(ROUND).await;
    }

    async fn promote(&mut self, index: usize) -> bool {
        let is_promoted = admin::promote(self.world, index).await;
        self.record(format!("broker-{index} is promoted (succeeded: {is_promoted})"));
        is_promoted
    }

    async fn admit(&mut self, owner: usize, name: &str) {
        let request =
            wire::AdmitBrokerGroupRequest { name: name.to_owned(), execute: true, fingerprint: 0 };
        let result = admin!(self.world, owner, admit_broker_group, request);
        let error = result.as_ref().err().map(tonic::Status::message);
        self.record(format!("broker-{owner} admits {name} (error: {error:?})"));
    }

    /// Copies the disk of a running broker group. The copy is atomic, because no other task runs
    /// concurrently.
    fn copy_disk(&mut self, index: usize) -> io::Result<()> {
        self.record(format!("the disk of broker-{index} is copied"));
        let (process, _) = self.world.nodes(index).pop().expect("the broker group is running");
        let copy = self.world.start_process(1000 + process.node_id()).expect("the host is unused");
        copy_directory(&process.directory(), &copy.directory())?;
        self.disk_copies.push((index, copy));
        Ok(())
    }

    fn restore_disk(&mut self, index: usize, copy: &Process) -> io::Result<()> {
        self.record(format!("broker-{index} gets its older disk"));
        let host = self.world.broker_group(index).hosts[0];
        let tool = self.world.start_process(host).expect("the host is stopped");
        tool.disk().wipe();
        copy_directory(&copy.directory(), &tool.directory())?;
        self.world.kill(host);
        Ok(())
    }

    fn is_registered(&self, index: usize) -> bool {
        let name = self.world.broker_group(index).name;
        NAME_SERVERS.iter().any(|host| self.world.route(*host, names::TRACE_TOPIC).contains(&name))
    }

    fn views(&self) -> Vec<View> {
        let count = self.world.broker_groups.lock().len();
        (0..count).filter_map(|index| self.view(index)).collect()
    }

    fn view(&self, index: usize) -> Option<View> {
        let (process, broker) = self.world.nodes(index).pop()?;
        let status = process.run_sync(|| broker.raft().status());
        let broker_group_id = broker.raft().broker_group_id();
        let state = broker.state().read();
        Some(View {
            index,
            name: self.world.broker_group(index).name,
            catalog: state.catalog.header.clone(),
            fence: state.catalog.fence,
            has_user: state.acl.user(USER).is_some(),
            is_member: state
                .catalog
                .header
                .members
                .iter()
                .any(|member| member.broker_group_id == broker_group_id),
            problem: status.warnings,
        })
    }

    fn record(&mut self, step: String) {
        trace::record(format_args!("{step}"));
        self.steps.push(step);
    }

    /// Describes the steps so far and the running broker groups.
    fn describe(&self) -> String {
        let mut lines = vec![format!("steps: {}", self.steps.join("; "))];
        for View { name, catalog, fence, has_user, problem, .. } in self.views() {
            lines.push(format!(
                "{name}: {:?}, owner {:?}, fence {fence:?}, has user: {has_user}, problem {problem:?}",
                catalog.version(),
                catalog.owner().map(|owner| &owner.name)
            ));
        }
        lines.join("\n")
    }
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.metadata()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
