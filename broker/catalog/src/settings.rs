//! The decisions about cluster-wide settings (rule 7), as pure functions.
//!
//! The catalog has two layers. The founder's configuration writes the *base*, and `raftmq config set`
//! *pins* values above it. `require_auth` is never pinned, so that `config unset` cannot disable it.

use raftmq_core::config::{
    Config, cluster_setting_text, cluster_setting_texts, differing_settings, select_settings,
};
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::setting::Source;

const REQUIRE_AUTH: &str = "require_auth";

/// Returns whether the broker group of `config` is both the founder and the owner. A single broker group
/// without name servers is the founder under any name.
fn writes_base(config: &Config, catalog: &wire::CatalogHeader) -> bool {
    let is_standalone = config.name_servers.is_empty() && catalog.members.len() == 1;
    (is_standalone || config.founder == config.broker_group)
        && catalog.owner().is_some_and(|owner| owner.name == config.broker_group)
}

/// Returns the base that the owner's leader stores. Any owner enables a configured `require_auth`,
/// because it follows no open catalog, but no configuration disables it.
pub(crate) fn next_base(config: &Config, catalog: &wire::CatalogHeader) -> wire::ClusterSettings {
    let mut stated =
        if writes_base(config, catalog) { config.stated_settings() } else { Default::default() };
    stated.require_auth = config.require_auth.then_some(true);
    let base = catalog.base_settings.clone();
    base.unwrap_or_else(|| config.cluster_settings()).merged(&stated)
}

/// Returns the settings that are in effect once the owner's leader has stored the values that `config` states.
pub fn after_storing(config: &Config, catalog: &wire::CatalogHeader) -> wire::ClusterSettings {
    next_base(config, catalog).merged(&catalog.pinned())
}

/// Applies `raftmq config set` and `raftmq config unset` to `catalog`.
pub fn pin(catalog: &mut wire::CatalogHeader, request: &wire::UpdateClusterSettingsRequest) {
    let mut update = request.settings.clone().unwrap_or_default();
    if let Some(is_required) = update.require_auth.take() {
        catalog.base_settings.get_or_insert_default().require_auth = Some(is_required);
    }
    let kept =
        select_settings(&catalog.pinned(), |key| request.unset.iter().all(|unset| unset != key));
    catalog.pinned_settings = Some(kept.merged(&update));
}

/// Describes each value that `config` states in vain, with its remedy.
pub(crate) fn ignored(config: &Config, catalog: &wire::CatalogHeader) -> Vec<String> {
    let effective = catalog.settings().unwrap_or_else(|| config.cluster_settings());
    let overridden = differing_settings(&config.stated_settings(), &effective);
    let mut texts = Vec::new();
    for (key, stated) in cluster_setting_texts(&overridden) {
        let value = cluster_setting_text(&effective, key).unwrap_or_default();
        let set = format!("raftmq config set {key} {}", shell_quote(&stated));
        let (cause, command) = if cluster_setting_text(&catalog.pinned(), key).is_some() {
            let base =
                catalog.base_settings.as_ref().and_then(|base| cluster_setting_text(base, key));
            let unset = format!("raftmq config unset {key}");
            ("it is pinned".to_owned(), if base.as_ref() == Some(&stated) { unset } else { set })
        } else if key == REQUIRE_AUTH {
            ("only the owner's configuration enables it, and none disables it".to_owned(), set)
        } else {
            let founder = &config.founder;
            (
                format!(
                    "only the leader of the founder, {founder}, configures it, while it owns the catalog"
                ),
                set,
            )
        };
        texts.push(format!(
            "the cluster ignores the configured {key} = {stated} and uses {value}, because {cause}: \
             remove it from this node's configuration, or to apply it, run `{command}`"
        ));
    }
    if config.tiered_storage_url.is_none() && config.local_retention_bytes > 0 {
        let text = "local_retention_size is ignored without tiered_storage_url: set that, or use \
                    retention_size to delete messages";
        texts.push(text.to_owned());
    }
    texts
}

/// Turns a `setting` of the node's configuration into the one that is in effect, with its source.
pub fn resolve(setting: &mut wire::Setting, config: &Config, catalog: &wire::CatalogHeader) {
    let key = setting.key.as_str();
    let value = catalog.settings().and_then(|settings| cluster_setting_text(&settings, key));
    let value = match value {
        Some(value) if key != REQUIRE_AUTH || !config.require_auth => value,
        _ => {
            if key == REQUIRE_AUTH && catalog.requires_auth() {
                setting.after_restart = None;
            }
            return;
        }
    };
    let is_pinned = cluster_setting_text(&catalog.pinned(), key).is_some();
    let is_configurable = if key == REQUIRE_AUTH {
        !catalog.requires_auth()
    } else {
        !is_pinned && writes_base(config, catalog)
    };
    setting.after_restart.take_if(|next| !is_configurable || *next == value);
    setting.ignored_value =
        cluster_setting_text(&config.stated_settings(), key).filter(|stated| *stated != value);
    if is_pinned {
        setting.set_source(Source::Pinned);
    } else if setting.value != value {
        setting.set_source(Source::Catalog);
    }
    setting.value = value;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Returns a catalog with a retention of 24 hours.
    fn catalog(owner: &str) -> wire::CatalogHeader {
        wire::CatalogHeader {
            members: vec![wire::CatalogMember { name: owner.to_owned(), ..Default::default() }],
            base_settings: Some(config(owner, Some(24)).cluster_settings()),
            ..Default::default()
        }
    }

    fn config(name: &str, retention_hours: Option<u64>) -> Config {
        let mut config = Config {
            broker_group: name.to_owned(),
            name_servers: vec!["namesrv:9876".to_owned()],
            ..Config::default()
        };
        if let Some(hours) = retention_hours {
            config.retention = Duration::from_millis(hours * HOUR_MS);
            config.stated_keys.insert("retention".to_owned());
        }
        config
    }

    fn change(catalog: &mut wire::CatalogHeader, settings: wire::ClusterSettings, unset: &[&str]) {
        let unset = unset.iter().map(ToString::to_string).collect();
        pin(
            catalog,
            &wire::UpdateClusterSettingsRequest { settings: Some(settings), unset, execute: true },
        );
    }

    #[test]
    fn stated_value_takes_effect_or_is_reported() {
        for (owner, stated, pinned, value, source, remedy) in [
            ("broker-a", Some(1), None, "1h", Source::File, None),
            ("broker-a", Some(72), None, "72h", Source::File, None),
            ("broker-a", None, None, "24h", Source::Catalog, None),
            ("broker-a", Some(1), Some(5), "5h", Source::Pinned, Some("config unset retention")),
            ("broker-a", Some(5), Some(5), "5h", Source::Pinned, None),
            ("broker-b", Some(1), None, "24h", Source::Catalog, Some("config set retention 1h")),
            ("broker-b", Some(1), Some(5), "5h", Source::Pinned, Some("config set retention 1h")),
            ("broker-b", None, None, "24h", Source::Catalog, None),
        ] {
            let config = config(owner, stated);
            let mut catalog = catalog(owner);
            let retention_ms = pinned.map(|hours| hours * HOUR_MS);
            change(&mut catalog, wire::ClusterSettings { retention_ms, ..Default::default() }, &[]);
            catalog.base_settings = Some(next_base(&config, &catalog));

            let mut setting = wire::Setting {
                key: "retention".to_owned(),
                value: format!("{}h", stated.unwrap_or(72)),
                source: Source::File.into(),
                ..Default::default()
            };
            resolve(&mut setting, &config, &catalog);
            assert_eq!(
                (setting.value.as_str(), setting.source()),
                (value, source),
                "{owner} {stated:?}"
            );
            assert_eq!(setting.ignored_value.is_some(), remedy.is_some());
            let text = ignored(&config, &catalog).concat();
            assert!(remedy.map_or(text.is_empty(), |remedy| text.contains(remedy)), "{text}");
        }
    }

    #[test]
    fn only_config_set_disables_authentication() {
        let mut catalog = catalog("broker-a");
        let update = wire::ClusterSettings {
            require_auth: Some(true),
            retention_ms: Some(1),
            ..Default::default()
        };
        change(&mut catalog, update, &[]);
        change(&mut catalog, Default::default(), &[REQUIRE_AUTH, "retention"]);
        let mut config = config("broker-a", None);
        config.stated_keys.insert(REQUIRE_AUTH.to_owned());
        catalog.base_settings = Some(next_base(&config, &catalog));
        assert!(catalog.requires_auth());
        assert_eq!(catalog.settings().unwrap().retention_ms(), 24 * HOUR_MS);
        assert_eq!(ignored(&config, &catalog).len(), 1);

        change(
            &mut catalog,
            wire::ClusterSettings { require_auth: Some(false), ..Default::default() },
            &[],
        );
        assert!(!catalog.requires_auth());
    }
}
