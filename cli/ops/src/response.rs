//! The JSON output of an admin response, which has the same form as in the HTTP API.

use bytes::Bytes;
use prost::Name;
use raftmq_client::{Admin, Missing};
use raftmq_proto::json;
use serde::ser::{Error as _, Serialize, Serializer};
use serde_json::Value;

/// An admin response that serializes as the HTTP API returns it.
pub struct ResponseJson {
    /// The full protobuf name of the response type.
    type_name: String,
    encoded: Bytes,
    missing: Missing,
    /// The fields that the command adds to the response.
    added: Vec<(&'static str, Value)>,
}

impl ResponseJson {
    /// Wraps `response`, which is converted to JSON only if it is serialized.
    pub fn new<M: Name>(response: &M) -> Self {
        Self {
            type_name: M::full_name(),
            encoded: response.encode_to_vec().into(),
            missing: Missing::default(),
            added: Vec::new(),
        }
    }

    /// Wraps the `response` to a change that was made with `admin`. It also lists the servers that
    /// do not reflect the change yet.
    pub fn of_change<M: Name>(admin: &Admin, response: &M) -> Self {
        Self { missing: admin.missing(), ..Self::new(response) }
    }

    /// Adds a field that only the command knows, such as a secret key that it has generated.
    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.added.push((name, value.into()));
        self
    }

    fn to_value(&self) -> Result<Value, serde_json::Error> {
        let unknown = || serde_json::Error::custom(format!("unknown type {}", self.type_name));
        let descriptor =
            json::descriptors().get_message_by_name(&self.type_name).ok_or_else(unknown)?;
        let text = json::from_response(
            descriptor,
            self.encoded.clone(),
            &self.missing.broker_groups,
            &self.missing.name_servers,
        )?;
        let mut object: Value = serde_json::from_slice(&text)?;
        for (name, value) in &self.added {
            object[*name] = value.clone();
        }
        Ok(object)
    }
}

impl Serialize for ResponseJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_value().map_err(S::Error::custom)?.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::Setting;
    use serde_json::json;

    use super::*;

    #[test]
    fn response_has_defaults_enum_names_and_added_fields() {
        let response = ResponseJson::new(&Setting::default()).with("node_id", u64::MAX);
        let object = serde_json::to_value(response).unwrap();
        assert_eq!(object["source"], "DEFAULT");
        assert_eq!(object["is_changeable"], false);
        assert_eq!(object.get("after_restart"), None);
        assert_eq!(object["node_id"], json!(u64::MAX));
    }
}
