//! The keys of a team in a definitions file.

use raftmq_proto::raftmq::Team;
use serde::{Deserialize, Serialize};

use super::value::{ByteRate, Millis, Size, Text};
use crate::Failure;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as [teams.shop]")]
pub struct TeamDefinition {
    pub prefix: String,
    /// The administrators, sorted.
    administrators: Vec<String>,
    max_stored_bytes: Text<Size>,
    max_send_bytes_rate: Text<ByteRate>,
    max_topics: u32,
    max_queues: u32,
    max_retention: Text<Millis>,
}

impl From<Team> for TeamDefinition {
    fn from(team: Team) -> Self {
        Self {
            prefix: team.prefix,
            administrators: team.administrators,
            max_stored_bytes: Text(Size(team.stored_bytes_max)),
            max_send_bytes_rate: Text(ByteRate(team.send_bytes_rate_max)),
            max_topics: team.topics_max,
            max_queues: team.queues_max,
            max_retention: Text(Millis(team.retention_max_ms)),
        }
    }
}

impl TeamDefinition {
    /// Validates the team, and brings it into the form in which a broker stores it.
    pub fn validate(&mut self, name: &str) -> Result<(), Failure> {
        if self.prefix.is_empty() {
            self.prefix = format!("{name}-");
        }
        *self = raftmq_state::teams::validate(self.to_wire(name)).map_err(Failure::usage)?.into();
        Ok(())
    }

    pub fn to_wire(&self, name: &str) -> Team {
        Team {
            name: name.to_owned(),
            prefix: self.prefix.clone(),
            administrators: self.administrators.clone(),
            stored_bytes_max: self.max_stored_bytes.0.0,
            send_bytes_rate_max: self.max_send_bytes_rate.0.0,
            topics_max: self.max_topics,
            queues_max: self.max_queues,
            retention_max_ms: self.max_retention.0.0,
        }
    }
}
