//! A builder of handwritten histories for the checker tests. A history is the event log of a chaos
//! run. As in Jepsen, a process is a client that runs one operation at a time.

use crate::event::{Action, Delivery, Event, FaultStage, MessageKind, Phase, RaftRole};

/// A history under construction. Consecutive events are 1 ms apart, and use topic `t` unless
/// specified otherwise.
pub struct History {
    pub events: Vec<Event>,
    next_ns: u64,
}

const NS_PER_MS: u64 = 1_000_000;

impl History {
    pub fn new() -> Self {
        Self { events: Vec::new(), next_ns: 0 }
    }

    /// Returns a valid history with three replicas, a leader change during a fault, a send with an
    /// unknown outcome, a redelivery after the invisible time, and a complete drain (the final
    /// phase, in which consumers finish the backlog).
    pub fn valid() -> Self {
        let mut history = Self::new();
        history.mark("warm_up").admin(9, "topic", "t", "create", Some(false));
        history.status("n1", RaftRole::Leader, 1, 1, 1).sent_at("a", 0).sent_at("b", 1);
        history.mark("faults").fault_begins("kill", "n1").send_begins(2, "c").send_unknown(2, "c");
        history.status("n2", RaftRole::Leader, 2, 4, 4).sent_at("d", 3).sent_at("e", 4);
        history.fault_ends("kill", "n1", true).mark("healed").mark("drain");
        history.received("g", &[("a", 1), ("b", 1), ("c", 1), ("d", 1)], 30_000);
        for value in ["a", "b", "c", "d"] {
            history.acked("g", value, 1);
        }
        history.received("g", &[("e", 1)], 20).at(5_000).received("g", &[("e", 2)], 20);
        history.acked("g", "e", 2).admin(9, "topic", "t", "read", Some(true)).mark("drained");
        for node in ["n1", "n2", "n3"] {
            history.status(
                node,
                if node == "n2" { RaftRole::Leader } else { RaftRole::Follower },
                2,
                9,
                9,
            );
            for (offset, value) in (0..).zip(["a", "b", "c", "d", "e"]) {
                history.stored(node, 0, offset, value);
            }
        }
        history.mark("end");
        history
    }

    /// Returns a long valid history with four concurrent producers, four queues, and a fault that
    /// starts halfway. Each message adds about eight events.
    pub fn valid_long(messages: u64) -> Self {
        let mut history = Self::new();
        let value = |number| format!("v{number}");
        history.mark("warm_up");
        for first in (0..messages).step_by(4) {
            if first == messages / 8 * 4 {
                history.mark("faults").fault_begins("kill", "n1");
            }
            (0..4).for_each(|producer| {
                _ = history.send_begins(10 + producer, &value(first + u64::from(producer)))
            });
            (0..4).rev().for_each(|producer| {
                history.send_ok(10 + producer, &value(first + u64::from(producer)), first / 4);
            });
            history.status("n2", RaftRole::Leader, 1, first, first);
            let values: Vec<String> = (0..4).map(|producer| value(first + producer)).collect();
            let deliveries: Vec<_> = values.iter().map(|value| (value.as_str(), 1)).collect();
            history.received("g", &deliveries, 30_000);
            values.iter().for_each(|value| _ = history.acked("g", value, 1));
        }
        history.fault_ends("kill", "n1", true).mark("drain").mark("drained");
        for node in ["n1", "n2", "n3"] {
            history.status(node, RaftRole::Follower, 1, messages, messages);
            for number in 0..messages {
                history.stored(node, (number % 4) as u32, number / 4, &value(number));
            }
        }
        history.mark("end");
        history
    }

    /// Sets the time of the next event.
    pub fn at(&mut self, time_ms: u64) -> &mut Self {
        self.next_ns = time_ms * NS_PER_MS;
        self
    }

    pub fn push(
        &mut self,
        process: u32,
        phase: Phase,
        action: Action,
        node: Option<&str>,
    ) -> &mut Self {
        self.events.push(Event {
            index: self.events.len() as u64,
            time_ns: self.next_ns,
            wall_ms: self.next_ns / NS_PER_MS,
            process,
            phase,
            action,
            node: node.map(str::to_owned),
            error: None,
        });
        self.next_ns += NS_PER_MS;
        self
    }

    /// Returns a valid history with FIFO, lite topic, delayed, transactional, pulled and
    /// dead-lettered messages, and one fault.
    pub fn valid_with_all_features() -> Self {
        let mut history = Self::new();
        history.mark("warm_up").group("g", 2, true).status("n1", RaftRole::Leader, 1, 1, 1);
        // FIFO: "x1" is never acknowledged, and "y1" is delivered while message group "x" is
        // blocked.
        history.sent_fifo("x", "x1").sent_fifo("x", "x2").received("g", &[("x1", 1)], 10_000);
        history
            .at(3_000)
            .sent_fifo("y", "y1")
            .received("g", &[("y1", 1)], 10_000)
            .acked("g", "y1", 1);
        history.at(11_000).received("g", &[("x1", 2)], 10_000);
        history.at(22_000).received("g", &[("x2", 1)], 10_000).acked("g", "x2", 1);
        // Delayed messages: one is delivered and one is recalled.
        history.sent_delayed("due", 30_000).sent_delayed("back", 30_000).recall(Phase::Ok, "back");
        history.at(29_000).receive_begins(3, "g").at(30_005);
        history.receive_ends(3, "g", &[("due", 1)], 10_000).acked("g", "due", 1);
        // Transactions: one is committed, one is rolled back after a check, and one is never
        // decided.
        history.sent_half("yes").decided("yes", true).decided("yes", true);
        history.sent_half("no").at(32_000).checked("no").decided("no", false);
        history.end_transaction(Phase::Fail, "no", true).sent_half("never");
        history.received("g", &[("yes", 1)], 10_000).acked("g", "yes", 1);
        history.subscribed(Phase::Ok, "g", &["z"]);
        history.mark("faults").fault_begins("kill", "n1").sent_at("last", 5);
        history.status("n2", RaftRole::Leader, 2, 4, 4).fault_ends("kill", "n1", true);
        history.mark("healed").sent_lite("z", "z1").mark("drain");
        history.received("g", &[("last", 1), ("z1", 1)], 10_000).acked("g", "last", 1);
        history.acked("g", "z1", 1);
        // "x1" is dead-lettered, but a pull consumer still reads it from its original queue.
        let stored = ["x1", "x2", "y1", "due", "yes", "last", "z1"];
        let all: Vec<_> = stored.into_iter().zip(0..).collect();
        history.query_offset(None).pulled(0, &all[..4], 4).commit_offset(Phase::Ok, 4);
        history.query_offset(Some(4)).pulled(4, &all[4..], 7).pulled(7, &[], 7);
        history.mark("drained");
        for node in ["n1", "n2", "n3"] {
            history.status(
                node,
                if node == "n2" { RaftRole::Leader } else { RaftRole::Follower },
                2,
                9,
                9,
            );
            for (value, offset) in &all {
                history.stored(node, 0, *offset, value);
            }
            history.stored_in("%DLQ%g", node, 0, 0, "x1");
        }
        history.undecided(0).mark("end");
        history
    }

    // Sends.

    pub fn send_begins(&mut self, process: u32, value: &str) -> &mut Self {
        self.push(process, Phase::Invoke, send(value, None, None), None)
    }

    pub fn send_ok(&mut self, process: u32, value: &str, offset: u64) -> &mut Self {
        let id = format!("id-{value}");
        self.push(process, Phase::Ok, send(value, Some(id), Some(offset)), None)
    }

    pub fn send_fails(&mut self, process: u32, value: &str) -> &mut Self {
        self.push(process, Phase::Fail, send(value, None, None), None)
    }

    pub fn send_unknown(&mut self, process: u32, value: &str) -> &mut Self {
        self.push(process, Phase::Unknown, send(value, None, None), None)
    }

    /// Adds an acknowledged send without an offset.
    pub fn sent(&mut self, value: &str) -> &mut Self {
        self.send_begins(1, value);
        self.push(1, Phase::Ok, send(value, None, None), None)
    }

    pub fn sent_at(&mut self, value: &str, offset: u64) -> &mut Self {
        self.send_begins(1, value).send_ok(1, value, offset)
    }

    /// Adds the invocation of a FIFO send.
    pub fn fifo_send_begins(
        &mut self,
        process: u32,
        message_group: &str,
        value: &str,
    ) -> &mut Self {
        let message_group = message_group.to_owned();
        self.push(
            process,
            Phase::Invoke,
            send_with_kind(value, MessageKind::Fifo { message_group }),
            None,
        )
    }

    /// Adds an acknowledged FIFO send.
    pub fn sent_fifo(&mut self, message_group: &str, value: &str) -> &mut Self {
        self.fifo_send_begins(1, message_group, value);
        let message_group = message_group.to_owned();
        self.push(1, Phase::Ok, send_with_kind(value, MessageKind::Fifo { message_group }), None)
    }

    /// Adds an acknowledged send to a lite topic.
    pub fn sent_lite(&mut self, lite_topic: &str, value: &str) -> &mut Self {
        let action = send_with_kind(value, MessageKind::Lite { lite_topic: lite_topic.to_owned() });
        self.push(1, Phase::Invoke, action.clone(), None).push(1, Phase::Ok, action, None)
    }

    /// Adds an acknowledged send of a delayed message that is due at `due_ms`.
    pub fn sent_delayed(&mut self, value: &str, due_ms: u64) -> &mut Self {
        let action = send_with_kind(value, MessageKind::Delay { due_ms });
        self.push(1, Phase::Invoke, action.clone(), None).push(1, Phase::Ok, action, None)
    }

    /// Adds an acknowledged send of a half message whose transaction check is due after one second.
    pub fn sent_half(&mut self, value: &str) -> &mut Self {
        let action = send_with_kind(value, MessageKind::Half { recovery_ms: 1_000 });
        self.push(1, Phase::Invoke, action.clone(), None).push(1, Phase::Ok, action, None)
    }

    /// Adds a commit or a rollback with the outcome `phase`.
    pub fn end_transaction(&mut self, phase: Phase, value: &str, commit: bool) -> &mut Self {
        let topic = "t".into();
        let value = value.into();
        let refused = phase == Phase::Fail;
        let action = Action::EndTransaction { topic, value, commit, checked: false, refused };
        self.push(6, Phase::Invoke, action.clone(), None).push(6, phase, action, None)
    }

    pub fn decided(&mut self, value: &str, commit: bool) -> &mut Self {
        self.end_transaction(Phase::Ok, value, commit)
    }

    pub fn checked(&mut self, value: &str) -> &mut Self {
        let action = Action::Check { topic: "t".into(), value: value.into() };
        self.push(0, Phase::Info, action, None)
    }

    pub fn undecided(&mut self, count: u64) -> &mut Self {
        self.push(0, Phase::Info, Action::Undecided { topic: "t".into(), count }, None)
    }

    pub fn recall(&mut self, phase: Phase, value: &str) -> &mut Self {
        let action = Action::Recall { topic: "t".into(), value: value.into() };
        self.push(7, Phase::Invoke, action.clone(), None).push(7, phase, action, None)
    }

    // Consumption.

    /// Adds a lite topic subscription by process 3, which is also the default process for receives.
    pub fn subscribed(&mut self, phase: Phase, group: &str, lite_topics: &[&str]) -> &mut Self {
        let lite_topics = lite_topics.iter().map(|name| (*name).to_owned()).collect();
        let action = Action::Subscribe { group: group.into(), topic: "t".into(), lite_topics };
        self.push(3, Phase::Invoke, action.clone(), None).push(3, phase, action, None)
    }

    pub fn group(&mut self, group: &str, max_attempts: u32, fifo: bool) -> &mut Self {
        let group = group.to_owned();
        self.push(0, Phase::Info, Action::Group { group, max_attempts, fifo }, None)
    }

    /// Adds a successful request to dead-letter a message.
    pub fn dead_lettered(&mut self, group: &str, value: &str, attempt: u32) -> &mut Self {
        let group = group.to_owned();
        let topic = "t".to_owned();
        let value = value.to_owned();
        let action = Action::DeadLetter { group, topic, value, attempt };
        self.push(4, Phase::Invoke, action.clone(), None).push(4, Phase::Ok, action, None)
    }

    // Pull consumption by group `g` from queue 0.

    pub fn pulled(&mut self, from: u64, messages: &[(&str, u64)], next: u64) -> &mut Self {
        let deliveries = messages.iter();
        let deliveries = deliveries.map(|(value, offset)| delivery(value, 1, Some((0, *offset))));
        let action = |deliveries: Vec<Delivery>, next_offset| Action::Pull {
            group: "g".into(),
            topic: "t".into(),
            queue_id: 0,
            from_offset: from,
            deliveries,
            next_offset,
        };
        self.push(5, Phase::Invoke, action(Vec::new(), None), None);
        self.push(5, Phase::Ok, action(deliveries.collect(), Some(next)), None)
    }

    pub fn commit_offset(&mut self, phase: Phase, offset: u64) -> &mut Self {
        let group = "g".into();
        let topic = "t".into();
        let action = Action::UpdateOffset { group, topic, queue_id: 0, offset };
        self.push(5, Phase::Invoke, action.clone(), None).push(5, phase, action, None)
    }

    pub fn query_offset(&mut self, offset: Option<u64>) -> &mut Self {
        let action = |offset| {
            let group = "g".into();
            let topic = "t".into();
            Action::GetOffset { group, topic, queue_id: 0, offset }
        };
        self.push(5, Phase::Invoke, action(None), None).push(5, Phase::Ok, action(offset), None)
    }

    // Receives and acknowledgements.

    pub fn receive_begins(&mut self, process: u32, group: &str) -> &mut Self {
        self.push(process, Phase::Invoke, receive(group, Vec::new(), 0), None)
    }

    pub fn receive_ends(
        &mut self,
        process: u32,
        group: &str,
        deliveries: &[(&str, u32)],
        invisible_ms: u64,
    ) -> &mut Self {
        let deliveries = deliveries.iter().map(|(value, attempt)| delivery(value, *attempt, None));
        self.push(process, Phase::Ok, receive(group, deliveries.collect(), invisible_ms), None)
    }

    pub fn received(
        &mut self,
        group: &str,
        deliveries: &[(&str, u32)],
        invisible_ms: u64,
    ) -> &mut Self {
        self.receive_begins(3, group).receive_ends(3, group, deliveries, invisible_ms)
    }

    /// Adds a receive of one first delivery that includes its queue and offset.
    pub fn received_at(
        &mut self,
        group: &str,
        value: &str,
        queue_id: u32,
        offset: u64,
    ) -> &mut Self {
        let deliveries = vec![delivery(value, 1, Some((queue_id, offset)))];
        self.receive_begins(3, group);
        self.push(3, Phase::Ok, receive(group, deliveries, 0), None)
    }

    pub fn ack_begins(
        &mut self,
        process: u32,
        group: &str,
        value: &str,
        attempt: u32,
    ) -> &mut Self {
        self.push(process, Phase::Invoke, ack(group, value, attempt), None)
    }

    pub fn ack_ends(
        &mut self,
        process: u32,
        phase: Phase,
        group: &str,
        value: &str,
        attempt: u32,
    ) -> &mut Self {
        self.push(process, phase, ack(group, value, attempt), None)
    }

    pub fn acked(&mut self, group: &str, value: &str, attempt: u32) -> &mut Self {
        self.ack_begins(4, group, value, attempt).ack_ends(4, Phase::Ok, group, value, attempt)
    }

    pub fn change_invisible(
        &mut self,
        phase: Phase,
        group: &str,
        value: &str,
        attempt: u32,
        invisible_ms: u64,
    ) -> &mut Self {
        let group = group.to_owned();
        let topic = "t".to_owned();
        let value = value.to_owned();
        let action = Action::ChangeInvisible { group, topic, value, attempt, invisible_ms };
        self.push(4, Phase::Invoke, action.clone(), None).push(4, phase, action, None)
    }

    // Administration.

    pub fn admin(
        &mut self,
        process: u32,
        kind: &str,
        name: &str,
        verb: &str,
        existed: Option<bool>,
    ) -> &mut Self {
        let action = |existed| Action::Admin {
            kind: kind.into(),
            name: name.into(),
            verb: verb.into(),
            existed,
        };
        self.push(process, Phase::Invoke, action(None), None);
        self.push(process, Phase::Ok, action(existed), None)
    }

    // Observations.

    pub fn stored(&mut self, node: &str, queue_id: u32, offset: u64, value: &str) -> &mut Self {
        self.stored_in("t", node, queue_id, offset, value)
    }

    pub fn stored_in(
        &mut self,
        topic: &str,
        node: &str,
        queue_id: u32,
        offset: u64,
        value: &str,
    ) -> &mut Self {
        let topic = topic.into();
        let message_id = format!("id-{value}");
        let value = value.into();
        let action = Action::Stored { topic, queue_id, offset, value, message_id };
        self.push(0, Phase::Info, action, Some(node))
    }

    /// Records that retention deleted the messages below `min_offset` in queue 0.
    pub fn trimmed(&mut self, min_offset: u64) -> &mut Self {
        let action = Action::Trimmed { topic: "t".into(), queue_id: 0, min_offset };
        self.push(0, Phase::Info, action, None)
    }

    /// Adds a node status with no known leader. The state hash is derived from the applied index.
    pub fn status(
        &mut self,
        node: &str,
        role: RaftRole,
        term: u64,
        commit_index: u64,
        applied_index: u64,
    ) -> &mut Self {
        let state_hash = applied_index * 31;
        let action =
            Action::Status { term, role, leader_id: 0, commit_index, applied_index, state_hash };
        self.push(0, Phase::Info, action, Some(node))
    }

    pub fn fault_begins(&mut self, name: &str, target: &str) -> &mut Self {
        self.push(0, Phase::Info, fault(name, target, FaultStage::Begin, None), None)
    }

    pub fn fault_ends(&mut self, name: &str, target: &str, had_effect: bool) -> &mut Self {
        self.push(0, Phase::Info, fault(name, target, FaultStage::End, Some(had_effect)), None)
    }

    pub fn observe(&mut self, action: Action) -> &mut Self {
        self.push(0, Phase::Info, action, None)
    }

    pub fn replica(&mut self, node: &str, broker_group: &str) -> &mut Self {
        self.push(0, Phase::Info, Action::Replica { broker_group: broker_group.into() }, Some(node))
    }

    /// Returns a history in which the FIFO messages `a` and `b` are the inputs of `commits`. Each letter
    /// is a message, and `stored` lists the outputs that exist.
    pub fn with_commits(commits: &[(&str, &str)], stored: &str) -> Self {
        let letters = |text: &str| text.chars().map(String::from).collect::<Vec<_>>();
        let mut history = Self::new();
        history.sent_fifo("key", "a").sent_fifo("key", "b");
        for (inputs, outputs) in commits {
            history.observe(Action::Commit {
                input_topic: "t".into(),
                inputs: letters(inputs),
                output_topic: "out".into(),
                outputs: letters(outputs),
            });
        }
        history.mark("drained");
        for (offset, value) in (0..).zip(letters(stored)) {
            history.stored_in("out", "n1", 0, offset, &value);
        }
        history.mark("end");
        history
    }

    pub fn mark(&mut self, name: &str) -> &mut Self {
        self.push(0, Phase::Info, Action::Mark { what: name.into() }, None)
    }
}

fn send(value: &str, message_id: Option<String>, offset: Option<u64>) -> Action {
    Action::Send {
        topic: "t".into(),
        value: value.into(),
        message_id,
        offset,
        kind: MessageKind::Normal,
    }
}

fn send_with_kind(value: &str, kind: MessageKind) -> Action {
    let topic = "t".into();
    let message_id = Some(format!("id-{value}"));
    let value = value.to_owned();
    Action::Send { topic, value, message_id, offset: None, kind }
}

fn receive(group: &str, deliveries: Vec<Delivery>, invisible_ms: u64) -> Action {
    Action::Receive {
        group: group.into(),
        topic: "t".into(),
        deliveries,
        invisible_ms,
        batch_size: None,
        attempt_id: None,
    }
}

fn delivery(value: &str, attempt: u32, position: Option<(u32, u64)>) -> Delivery {
    Delivery {
        value: value.into(),
        message_id: format!("id-{value}"),
        attempt,
        queue_id: position.map(|(queue_id, _)| queue_id),
        offset: position.map(|(_, offset)| offset),
    }
}

fn ack(group: &str, value: &str, attempt: u32) -> Action {
    Action::Ack { group: group.into(), topic: "t".into(), value: value.into(), attempt }
}

fn fault(name: &str, target: &str, stage: FaultStage, had_effect: Option<bool>) -> Action {
    let parameters = match name {
        "emptied-disk" => serde_json::json!({ "emptied": [target] }),
        _ => serde_json::Value::Null,
    };
    let name = name.into();
    let targets = vec![target.into()];
    Action::Fault { name, targets, stage, bit: had_effect, evidence: None, parameters }
}
