//! Enforces the limits of a team on its sends. Each leader does so for its broker group.

use std::collections::HashMap;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use raftmq_state::acl::user_hash;

use super::Node;
use crate::error::{Limit, RequestError};

/// The time for which the leader reuses a measurement, and adds the sends that it has admitted since.
const MEASUREMENT_TTL: Duration = Duration::from_millis(500);

/// The time of the last measurement and the stored bytes of each team with a limit, by the hash of its prefix.
#[derive(Default)]
pub(crate) struct TeamSizes(Mutex<HashMap<u64, (Instant, u64)>>);

impl Node {
    /// Charges a send of `bytes` to the team of `topic`, if it has one. A send that `frees_space` passes the
    /// limit on stored bytes.
    ///
    /// # Errors
    /// Fails with the limit that the team has reached.
    pub(crate) fn admit_team_send(
        &self,
        topic: &str,
        bytes: u64,
        frees_space: bool,
    ) -> Result<(), RequestError> {
        let Some(team) = self.acl.borrow().team_of(topic).cloned() else { return Ok(()) };
        let id = user_hash(&team.prefix);
        let max = team.stored_bytes_max;
        let stored_bytes = if max == 0 { 0 } else { self.team_bytes(id, &team) };
        if max > 0 && stored_bytes >= max && !frees_space {
            let limit = Limit::TeamSize { team: team.name.clone(), bytes: stored_bytes, max };
            return Err(RequestError::over_limit(limit));
        }
        if !self.rate_limiter.try_acquire_team_bytes(id, team.send_bytes_rate_max, bytes as usize) {
            let limit = Limit::TeamRate { team: team.name.clone(), max: team.send_bytes_rate_max };
            return Err(RequestError::over_limit(limit));
        }
        if max > 0 {
            self.team_sizes.0.lock().entry(id).and_modify(|(_, stored)| *stored += bytes);
        }
        Ok(())
    }

    fn team_bytes(&self, id: u64, team: &wire::Team) -> u64 {
        let last = self.team_sizes.0.lock().get(&id).copied();
        if let Some((_, bytes)) = last.filter(|(taken_at, _)| taken_at.elapsed() < MEASUREMENT_TTL)
        {
            return bytes;
        }
        let bytes = self.state.read().team_bytes(&team.prefix);
        self.team_sizes.0.lock().insert(id, (Instant::now(), bytes));
        bytes
    }
}
