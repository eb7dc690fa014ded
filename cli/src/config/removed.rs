//! The broker settings that the previous version had. A flag, a variable or a key of the file that names
//! one is rejected with its replacement.

use clap::Arg;

/// Each removed setting with its replacement.
const REMOVED: [(&str, &str); 1] =
    [("flush", "the broker always flushes a message on a quorum before it acknowledges it")];

/// Returns the error message for `key`, if it names a removed setting.
pub(super) fn message(key: &str) -> Option<String> {
    let (_, replacement) = REMOVED.iter().find(|(removed, _)| *removed == key)?;
    Some(format!("the setting `{key}` no longer exists, because {replacement}"))
}

/// Returns a hidden flag with a variable for each removed setting, which rejects every value.
pub fn arguments() -> impl Iterator<Item = Arg> {
    REMOVED.into_iter().map(|(key, _)| {
        let (flag, variable) = (key.replace('_', "-"), format!("RAFTMQ_{key}").to_uppercase());
        let error = format!("{}; remove --{flag} or {variable}", message(key).unwrap_or_default());
        let reject = move |_: &str| Err::<(), _>(error.clone());
        Arg::new(key).long(flag).env(variable).hide(true).value_parser(reject)
    })
}
