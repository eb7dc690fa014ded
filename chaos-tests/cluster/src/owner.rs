//! Owner IDs, which are embedded in the names of files and other resources so that a chaos test run
//! can distinguish leftovers of dead processes from the resources of concurrent runs.
//!
//! An owner ID is `<process ID>-<process start time in ticks since boot>`. The start time prevents
//! a reused process ID from making a leftover appear to be in use.

use std::path::Path;

use anyhow::Context;

/// The index of the start time (field 22 of `/proc/<pid>/stat`) among the fields that follow the
/// program name.
const START_TIME_FIELD_INDEX: usize = 19;

/// Returns the owner ID of this process.
pub fn current_id() -> anyhow::Result<String> {
    let pid = std::process::id().to_string();
    let start = start_ticks(&pid).context("failed to read the start time of this process")?;
    Ok(format!("{pid}-{start}"))
}

/// Returns whether the process with this owner ID is running. A malformed ID counts as alive, so
/// that unrelated resources are never removed.
pub fn is_alive(owner_id: &str) -> bool {
    match owner_id.split_once('-') {
        Some((pid, start)) if is_number(pid) && is_number(start) => {
            start_ticks(pid).as_deref() == Some(start)
        }
        _ => true,
    }
}

/// Extracts the owner ID from a file name of the form `<anything>.<owner ID>.<extension>`.
pub fn id_in_file_name<'a>(file_name: &'a str, extension: &str) -> Option<&'a str> {
    let stem = file_name.strip_suffix(extension)?.strip_suffix('.')?;
    let (_, owner_id) = stem.rsplit_once('.')?;
    let (pid, start) = owner_id.split_once('-')?;
    (is_number(pid) && is_number(start)).then_some(owner_id)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Removes the files in `directory` that have this extension and whose owner has exited.
pub fn remove_orphans(directory: &Path, extension: &str) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_orphan =
            id_in_file_name(&name, extension).is_some_and(|owner_id| !is_alive(owner_id));
        if is_orphan {
            // A concurrent run may have removed the file already.
            let _removed = std::fs::remove_file(entry.path());
        }
    }
}

/// Returns the start time of a process in ticks since boot, or `None` if it is not running.
fn start_ticks(pid: &str) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program name is in parentheses and may contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    // A zombie or dead process no longer uses its resources.
    let has_exited = fields.trim_start().starts_with(['Z', 'X']);
    if has_exited {
        return None;
    }
    fields.split_whitespace().nth(START_TIME_FIELD_INDEX).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_id_is_parsed_from_file_name_and_detects_dead_owner() {
        let owner_id = current_id().unwrap();
        let name = format!("broker-1.{owner_id}.volume");
        assert_eq!(id_in_file_name(&name, "volume"), Some(owner_id.as_str()));
        assert!(is_alive(&owner_id));
        let (pid, _) = owner_id.split_once('-').unwrap();
        assert!(!is_alive(&format!("{pid}-1")), "an earlier process with this ID must be dead");
        for unrelated in ["a.volume", "a.1.volume", "a.x-1.volume", "a.1-2.control", "1-2.volume"] {
            assert_eq!(id_in_file_name(unrelated, "volume"), None, "{unrelated}");
        }
    }
}
