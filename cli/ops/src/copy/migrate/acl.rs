//! Converts RocketMQ's `plain_acl.yml` (`PlainAccessData`) to a definitions file.
//!
//! In that file, the entry for a topic or group replaces the account's default. Here, each action is decided
//! by itself. An entry therefore allows what the default lacks, and denies what only the default has.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::limits::STRONG_KEY_BYTES_MIN;
use raftmq_proto::names;
use serde::Deserialize;
use toml::Table;

use crate::Failure;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PlainAcl {
    global_white_remote_addresses: Option<Vec<String>>,
    accounts: Option<Vec<Account>>,
    /// The revision that `mqadmin` adds when it changes the file.
    #[serde(rename = "dataVersion")]
    _data_version: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Account {
    access_key: String,
    secret_key: String,
    white_remote_address: Option<String>,
    admin: Option<bool>,
    default_topic_perm: Option<String>,
    default_group_perm: Option<String>,
    topic_perms: Option<Vec<String>>,
    group_perms: Option<Vec<String>>,
}

/// The result of a conversion.
#[derive(Default)]
pub struct ConvertedAcl {
    /// The `[users]` table of a definitions file.
    pub users: Table,
    /// The secret keys, by the name of the file to which their user refers.
    pub key_files: BTreeMap<String, String>,
    /// The rules that have no equivalent.
    pub warnings: Vec<String>,
}

/// Converts the text of a `plain_acl.yml`.
pub fn convert(yaml: &str) -> Result<ConvertedAcl, Failure> {
    let acl: PlainAcl = serde_yaml_ng::from_str(yaml).map_err(Failure::usage)?;
    let mut converted = ConvertedAcl::default();
    let mut trusted = acl.global_white_remote_addresses.unwrap_or_default();
    for (index, account) in acl.accounts.into_iter().flatten().enumerate() {
        let name = account.access_key;
        if converted.users.contains_key(&name) {
            return Err(Failure::usage(format!("account {name} is defined twice; remove one")));
        }
        trusted.extend(account.white_remote_address.filter(|address| !address.is_empty()));
        if account.secret_key.len() < STRONG_KEY_BYTES_MIN {
            converted.warnings.push(format!(
                "the secret key of {name} has fewer than {STRONG_KEY_BYTES_MIN} bytes, and can be \
                 guessed from one captured request; replace it after the migration"
            ));
        }
        let is_super = account.admin.unwrap_or_default();
        let mut all = policies("Topic", account.default_topic_perm, account.topic_perms)?;
        all.extend(policies("Group", account.default_group_perm, account.group_perms)?);
        if is_super {
            all.clear();
            converted
                .warnings
                .push(format!("the admin {name} becomes a super user, whom no policy restricts"));
        }
        if account.secret_key.trim() != account.secret_key {
            return Err(Failure::usage(format!(
                "the secret key of {name} starts or ends with white space, which a key file cannot \
                 hold; change the key"
            )));
        }
        // An access key need not be a valid file name.
        let key_file = format!("user-{}.key", index + 1);
        converted.key_files.insert(key_file.clone(), account.secret_key);
        let user = table([
            ("super", is_super.into()),
            ("secret_key_file", key_file.into()),
            ("policies", all.into()),
        ]);
        converted.users.insert(name, user.into());
    }
    if !trusted.is_empty() {
        converted.warnings.push(format!(
            "RocketMQ skips all checks for clients at {}, but RaftMQ does not; give these clients \
             credentials and policies",
            trusted.join(", ")
        ));
    }
    Ok(converted)
}

fn table(entries: [(&str, toml::Value); 3]) -> Table {
    entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Converts the default and the `name=PERMISSION` entries for the resources of one `kind`.
fn policies(
    kind: &str,
    default: Option<String>,
    entries: Option<Vec<String>>,
) -> Result<Vec<Table>, Failure> {
    let default = actions(kind, &default.unwrap_or_default())?;
    let mut by_name = BTreeMap::new();
    for entry in entries.iter().flatten() {
        let (name, permission) = entry.split_once('=').ok_or_else(|| {
            Failure::usage(format!("invalid permission {entry:?}: expected NAME=PERMISSION"))
        })?;
        // RocketMQ takes `*` literally, whereas a policy would make it a wildcard.
        if name.contains('*') || names::group_of_topic(name.trim()).is_some() {
            return Err(Failure::usage(format!(
                "the permission {entry:?} cannot be converted: remove wildcards, and replace a retry or \
                 dead-letter topic with its group"
            )));
        }
        by_name.insert(name.trim(), actions(kind, permission)?);
    }
    let mut rules = vec![("*", "allow", default.clone())];
    for (name, allowed) in by_name {
        rules.push((name, "allow", &allowed - &default));
        rules.push((name, "deny", &default - &allowed));
    }
    rules.retain(|(.., actions)| !actions.is_empty());
    let tables = rules.into_iter().map(|(name, decision, actions)| {
        table([
            ("resource", format!("{kind}:{name}").into()),
            ("decision", decision.into()),
            ("actions", Vec::from_iter(actions).into()),
        ])
    });
    Ok(tables.collect())
}

fn actions(kind: &str, permission: &str) -> Result<BTreeSet<&'static str>, Failure> {
    let actions: &[_] = match permission.trim() {
        "" | "DENY" => &[],
        "PUB" => &["Pub"],
        "SUB" => &["Sub"],
        "PUB|SUB" | "SUB|PUB" => &["Pub", "Sub"],
        other => {
            return Err(Failure::usage(format!(
                "invalid permission {other:?}: expected DENY, PUB, SUB or PUB|SUB"
            )));
        }
    };
    Ok(actions.iter().copied().filter(|action| kind == "Topic" || *action == "Sub").collect())
}
