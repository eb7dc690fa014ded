//! The leader's side of the heartbeat connection to a follower.
//!
//! The leader abandons a heartbeat when the next one is due. The connection, and an attempt to open
//! it, therefore outlive each heartbeat. Heartbeats are numbered, so that a late response neither
//! delays nor completes a later heartbeat.

use std::io;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use raftmq_env::task;
use raftmq_proto::framed::{FramedStream, Purpose};
use raftmq_proto::raftmq as wire;
use tokio::task::JoinHandle;
use tonic::Status;

use super::{
    Connection, Network, RpcResult, append_result, append_to_wire, broken_connection, is_refused,
    status_text,
};
use crate::types::{NodeId, TypeConfig};

/// The heartbeat connection to one follower.
#[derive(Default)]
pub(super) struct Heartbeats {
    stream: Option<FramedStream>,
    connecting: Option<JoinHandle<Result<FramedStream, Status>>>,
    last_number: u64,
}

impl Connection {
    /// Sends a heartbeat and waits for its response. This is cancel safe.
    pub(super) async fn send_heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        self.follow_address_change();
        self.heartbeats.last_number += 1;
        let (append, entries) = append_to_wire(&rpc);
        let time = self.network.clock.synchronized().unwrap_or_default();
        let mut heartbeat = wire::Heartbeat {
            number: self.heartbeats.last_number,
            append: Some(append),
            log_time_ms: time.log_ms.get(),
            wall_offset_ms: time.offset_ms,
            downtime_ms: time.downtime_ms,
            sent_us: crate::clock::monotonic_us(),
            trial_bytes: self.network.health.trial_bytes.load(Ordering::Relaxed),
            recovery_bytes_per_second: self
                .network
                .recovery_bytes_per_second
                .load(Ordering::Relaxed),
            ..Default::default()
        };
        self.network.address_book.write_heartbeat(&mut heartbeat);
        let response = match self.deliver(&heartbeat, &entries).await {
            Ok(response) => response,
            Err(status) => {
                if is_refused(&status) {
                    self.network.address_book.record_refusal(self.node_id);
                }
                return Err(self.failure(status_text(&status)));
            }
        };
        let Some(append) = response.append else { return Err(self.failure(&response.rejection)) };
        self.network.address_book.record_response(self.node_id);
        append_result(append)
    }

    /// Exchanges `heartbeat` on the open connection or, if that has broken, on a new one.
    async fn deliver(
        &mut self,
        heartbeat: &wire::Heartbeat,
        entries: &[Bytes],
    ) -> Result<wire::HeartbeatResponse, Status> {
        let on_report = |report| self.network.record_report(self.node_id, report);
        if let Ok(response) = self.heartbeats.exchange(heartbeat, entries, on_report).await {
            return Ok(response);
        }
        let connect = self.connect(Purpose::Heartbeat);
        let heartbeats = &mut self.heartbeats;
        let connected = heartbeats.connecting.get_or_insert_with(|| task::spawn(connect)).await;
        heartbeats.connecting = None;
        heartbeats.stream = Some(connected.map_err(|error| Status::internal(error.to_string()))??);
        heartbeats.exchange(heartbeat, entries, on_report).await.map_err(broken_connection)
    }
}

impl Network {
    fn record_report(&self, node_id: NodeId, report: wire::FollowerReport) {
        self.clock.record_sample(node_id, report.system_us, report.heartbeat_sent_us);
        let round_trip_us = crate::clock::monotonic_us().abs_diff(report.heartbeat_sent_us);
        self.health.record_round_trip(node_id, round_trip_us);
        self.address_book.set_cut_off(node_id, report.cannot_reach_leader);
        self.health.reports.lock().insert(node_id, (report, raftmq_env::time::Instant::now()));
    }
}

impl Heartbeats {
    /// Sends `heartbeat` and returns its response. Closes the connection on an error. `on_report`
    /// also gets the reports of late responses.
    async fn exchange(
        &mut self,
        heartbeat: &wire::Heartbeat,
        entries: &[Bytes],
        on_report: impl Fn(wire::FollowerReport),
    ) -> io::Result<wire::HeartbeatResponse> {
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        stream.queue().push_with_payload(heartbeat, entries);
        loop {
            match stream.receive::<wire::HeartbeatResponse>().await {
                Ok((response, _)) => {
                    if let Some(report) = response.report {
                        on_report(report);
                    }
                    if response.number == heartbeat.number {
                        return Ok(response);
                    }
                }
                Err(error) => {
                    self.stream = None;
                    return Err(error);
                }
            }
        }
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn late_response_neither_blocks_nor_answers_the_next_heartbeat() {
        let (near, far) = tokio::io::duplex(1 << 10);
        let stream = Some(FramedStream::new(near));
        let mut heartbeats = Heartbeats { stream, ..Default::default() };
        let mut follower = FramedStream::new(far);
        let heartbeat = |number| wire::Heartbeat { number, ..Default::default() };
        for abandoned in [heartbeat(1), heartbeat(2)] {
            assert!(
                futures::poll!(Box::pin(heartbeats.exchange(&abandoned, &[], drop))).is_pending()
            );
        }
        let third = heartbeat(3);
        let (response, ()) = tokio::join!(heartbeats.exchange(&third, &[], drop), async {
            while follower.receive::<wire::Heartbeat>().await.unwrap().0 != third {}
            for number in [2, 3] {
                follower.queue().push(&wire::HeartbeatResponse { number, ..Default::default() });
            }
            follower.flush().await.unwrap();
        });
        assert_eq!(response.unwrap().number, 3);
    }
}
