//! The server settings and the commands that the previous version had. Whatever names one is
//! rejected with its replacement.

use clap::error::{ContextKind, ErrorKind};

use crate::exit::Failure;

/// Each removed setting with its replacement.
const REMOVED: [(&str, &str); 2] = [
    ("flush", "the broker always flushes a message on a quorum before it acknowledges it"),
    (
        "detect_consumers",
        "servers no longer guess the kind of a client; for a fast failover of Java push consumers, \
         set load_balancer on the brokers",
    ),
];

const MIRROR_REMOVED: &str = "\
the command `mirror` no longer exists, because a standby site receives the whole log
  hint: add a standby as docs/guides/standby.md describes, and delete the consumer groups \
RAFTMQ_MIRROR_*, which would keep every message; `raftmq migrate` copies to another cluster
";

/// Returns the error message for `key`, if it names a removed setting.
pub fn message(key: &str) -> Option<String> {
    let (_, replacement) = REMOVED.iter().find(|(removed, _)| *removed == key)?;
    Some(format!("the setting `{key}` no longer exists, because {replacement}"))
}

/// Returns the environment variables of the removed settings, each with its key.
pub fn variables() -> impl Iterator<Item = (String, &'static str)> {
    REMOVED.into_iter().map(|(key, _)| (format!("RAFTMQ_{key}").to_uppercase(), key))
}

/// Fails if the environment has the variable of a removed setting.
pub fn check_variables() -> Result<(), Failure> {
    let set = variables().find(|(variable, _)| std::env::var_os(variable).is_some());
    match set.and_then(|(variable, key)| Some((variable, message(key)?))) {
        Some((variable, text)) => Err(Failure::usage(text).hint(format!("unset {variable}"))),
        None => Ok(()),
    }
}

/// Returns a more precise error if `error` rejects a removed command, or the flag of a removed setting.
pub fn explain(error: clap::Error) -> clap::Error {
    if error.get(ContextKind::InvalidSubcommand).is_some_and(|name| name.to_string() == "mirror") {
        return clap::Error::raw(ErrorKind::InvalidSubcommand, MIRROR_REMOVED);
    }
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    match flag.strip_prefix("--").and_then(|name| message(&name.replace('-', "_"))) {
        Some(text) => {
            clap::Error::raw(ErrorKind::UnknownArgument, format!("{text}\n  hint: remove {flag}\n"))
        }
        None => error,
    }
}
