//! Converts the cluster-wide settings to and from the text of `config set` and definitions files.

use std::collections::BTreeMap;

use raftmq_broker::{Config, cluster_setting_texts};
use raftmq_proto::raftmq::ClusterSettings;
use toml::Value;

use crate::{Failure, parse};

/// Returns the keys of all cluster-wide settings.
pub fn keys() -> Vec<&'static str> {
    cluster_setting_texts(&Config::default().cluster_settings())
        .into_iter()
        .map(|(key, _)| key)
        .collect()
}

/// Parses `text` into the setting `key` of `settings`.
pub fn set(settings: &mut ClusterSettings, key: &str, text: &str) -> Result<(), Failure> {
    let invalid = |expected: &str| {
        Failure::usage(format!("invalid value {text:?} for {key}: expected {expected}"))
    };
    let flag = || text.parse().map(Some).map_err(|_| invalid("true or false"));
    let time_ms = || {
        parse::duration(text).map(|time| Some(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    };
    match key {
        "require_auth" => settings.require_auth = flag()?,
        "signature_age_max" => settings.signature_age_max_ms = time_ms()?,
        "amqp_plaintext_passwords" => settings.amqp_plaintext_passwords = flag()?,
        "auto_create_topics" => settings.auto_create_topics = flag()?,
        "auto_create_groups" => settings.auto_create_groups = flag()?,
        "retention" => settings.retention_ms = time_ms()?,
        "expire_unconsumed" => settings.expire_unconsumed = flag()?,
        "retention_size" => settings.retention_bytes = Some(parse::size(text)?),
        "transaction_timeout" => settings.transaction_timeout_ms = time_ms()?,
        "transaction_check_interval" => settings.transaction_check_interval_ms = time_ms()?,
        "transaction_check_max" => {
            settings.transaction_check_max = Some(text.parse().map_err(|_| invalid("a number"))?)
        }
        "delay_levels" => {
            settings.delay_levels_ms = parse::durations(text)?
                .iter()
                .map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX))
                .collect()
        }
        "message_size_max" => settings.message_bytes_max = Some(parse::size(text)?),
        "delay_max" => settings.delay_max_ms = time_ms()?,
        _ => {
            return Err(Failure::usage(format!(
                "{key} is not a cluster-wide setting; expected one of {}",
                keys().join(", ")
            )));
        }
    }
    Ok(())
}

/// Parses the `[settings]` table of a definitions file.
pub(crate) fn from_table(table: &BTreeMap<String, Value>) -> Result<ClusterSettings, Failure> {
    let mut settings = ClusterSettings::default();
    for (key, value) in table {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        set(&mut settings, key, &text).map_err(|error| error.about("settings"))?;
    }
    Ok(settings)
}

/// Returns the present settings as the `[settings]` table of a definitions file.
pub(crate) fn to_table(settings: &ClusterSettings) -> BTreeMap<String, Value> {
    let texts = cluster_setting_texts(settings).into_iter();
    texts.map(|(key, text)| (key.to_owned(), text.parse().unwrap_or(Value::String(text)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_survives_an_export() {
        let settings = Config::default().cluster_settings();
        assert_eq!(from_table(&to_table(&settings)).unwrap(), settings);
    }
}
