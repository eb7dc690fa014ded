//! Reports `RAFTMQ_*` environment variables that no command reads, which are probably misspelled.

use std::collections::BTreeSet;

use clap::Command;
use raftmq_proto::names;

const PREFIX: &str = "RAFTMQ_";

/// The variables that a profile can replace, without the prefix. All others belong to a flag.
pub const CLIENT_VARIABLES: [&str; 8] = [
    "PROFILE",
    "ENDPOINT",
    "ADMIN",
    "ACCESS_KEY",
    "SECRET_KEY",
    "TLS_CA",
    "TLS_CERTIFICATE",
    "TLS_KEY",
];

/// Logs a warning for each unknown variable. `command` builds the definition of the command line.
pub fn warn_about_unknown(command: impl FnOnce() -> Command) {
    let set = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mut set: BTreeSet<_> = set.filter(|name| name.starts_with(PREFIX)).collect();
    // A broker rejects these instead of ignoring them.
    for (variable, _) in crate::config::removed::variables() {
        set.remove(&variable);
    }
    // Building the definition takes as long as parsing the command line.
    if set.iter().all(|name| CLIENT_VARIABLES.contains(&&name[PREFIX.len()..])) {
        return;
    }
    let mut known = BTreeSet::from(CLIENT_VARIABLES.map(str::to_owned));
    collect(&command(), &mut known);
    for variable in set.iter().filter(|name| !known.contains(&name[PREFIX.len()..])) {
        let did_you_mean = suggestion(&variable[PREFIX.len()..], known.iter().map(String::as_str));
        let did_you_mean =
            did_you_mean.map(|name| tracing::field::display(format!("{PREFIX}{name}")));
        tracing::warn!(%variable, did_you_mean, "ignoring an unknown environment variable");
    }
}

fn collect(command: &Command, known: &mut BTreeSet<String>) {
    let variables = command.get_arguments().filter_map(|argument| argument.get_env()?.to_str());
    known.extend(variables.filter_map(|name| name.strip_prefix(PREFIX)).map(str::to_owned));
    command.get_subcommands().for_each(|subcommand| collect(subcommand, known));
}

/// Returns the setting that `name` probably means. The unit of a setting is part of its value, so a
/// unit at the end of `name` is ignored.
pub fn suggestion<'a>(name: &str, known: impl Iterator<Item = &'a str> + Clone) -> Option<&'a str> {
    let name = name.to_lowercase().replace("_bytes", "_size");
    let name = name.strip_suffix("_ms").unwrap_or(&name);
    let exact = known.clone().find(|known| known.eq_ignore_ascii_case(name));
    exact.or_else(|| names::suggestion(name, known))
}
