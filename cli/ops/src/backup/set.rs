//! Backup sets. A set has one backup, its part, of each broker group of a cluster, and contains
//! every unconsumed message that was acknowledged before it began.
//!
//! Each part lists the names of all parts, so a set exists only while all its manifests do.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::manifest::Manifest;
use crate::{Exit, Failure};

/// A complete set.
pub struct BackupSet<'a> {
    pub(super) parts: Vec<&'a Manifest>,
}

impl<'a> BackupSet<'a> {
    /// Returns the set of `backup`, if it has one whose parts are all among `all`.
    pub fn of(backup: &Manifest, all: &'a [Manifest]) -> Option<Self> {
        let find =
            |name: &String| all.iter().find(|part| part.set == backup.set && part.name() == *name);
        let parts: Vec<_> = backup.set.iter().map(find).collect::<Option<_>>()?;
        (!parts.is_empty()).then_some(Self { parts })
    }

    /// Returns the newest set that has a part that `is_selected` accepts.
    pub(super) fn newest(
        all: &'a [Manifest],
        is_selected: impl Fn(&Manifest) -> bool,
    ) -> Option<Self> {
        let selected = all.iter().filter(|backup| is_selected(backup));
        selected.filter_map(|backup| Self::of(backup, all)).max_by(Self::compare_age)
    }

    /// Returns the name of the set, which is the name of its first part.
    pub fn name(&self) -> String {
        self.parts[0].name()
    }

    /// Returns the part of the broker group with the given name or ID.
    pub(super) fn part(&self, broker_group: &str) -> Option<&'a Manifest> {
        self.parts.iter().copied().find(|part| part.belongs_to(broker_group))
    }

    /// Returns the broker group with the newest catalog, if the set has several.
    pub fn newest_catalog(&self) -> Option<String> {
        if self.parts.len() < 2 {
            return None;
        }
        // Among equal copies, the first name is usually the founder.
        let newest =
            self.parts.iter().rev().max_by_key(|part| (part.catalog_epoch, part.catalog_revision));
        newest.map(|part| part.broker_group.clone())
    }

    /// Orders two sets by the log of the first broker group that they share, or else by time. The
    /// restores of all broker groups thus select the same one of two concurrent sets.
    fn compare_age(&self, other: &Self) -> Ordering {
        let by_log = self.parts.iter().find_map(|part| {
            Some(part.log_order().cmp(&other.part(&part.broker_group_id)?.log_order()))
        });
        by_log.unwrap_or_else(|| self.parts[0].begun_ms.cmp(&other.parts[0].begun_ms))
    }
}

/// Returns the backups of one broker group in log order, ending with the selected one.
///
/// `broker_group` restricts the choice to the broker group with that name or ID. `name` selects a
/// backup, or that broker group's part of its set. The default is the part of the newest set if
/// `prefers_set` is true and there is one, and otherwise the latest backup.
pub fn list_for_restore(
    stored: &[Manifest],
    name: Option<&str>,
    broker_group: Option<&str>,
    prefers_set: bool,
) -> Result<Vec<Manifest>, Failure> {
    let mut all = stored.to_vec();
    all.retain(|backup| broker_group.is_none_or(|key| backup.belongs_to(key)));
    let is_selected = |backup: &Manifest| {
        name.is_none_or(|name| {
            backup.name() == name
                || (broker_group.is_some() && backup.set.iter().any(|part| part == name))
        })
    };
    let Some(selected) = all.iter().rfind(|manifest| is_selected(manifest)) else {
        let text = name.map(|name| format!("there is no backup {name}"));
        let text = text.as_deref().unwrap_or("there are no backups");
        let scope = broker_group.map(|name| format!(" of broker group {name}")).unwrap_or_default();
        return Err(Failure::new(Exit::NotFound, format!("{text}{scope}")));
    };
    let broker_group_id = selected.broker_group_id.clone();
    let is_other = |manifest: &Manifest| manifest.broker_group_id != broker_group_id;
    if name.is_none() && all.iter().any(is_other) {
        let describe = |backup: &Manifest| {
            format!("  {} (ID {})", backup.broker_group, backup.broker_group_id)
        };
        let candidates: BTreeSet<_> = all.iter().map(describe).collect();
        let failure = Failure::usage("this location has backups of more than one broker group:");
        return Err(failure.details(candidates).hint(
            "select one with --broker-group and its name or ID, or select a backup with --backup",
        ));
    }
    all.retain(|manifest| !is_other(manifest));
    all.sort_by_key(Manifest::log_order);
    all.truncate(all.iter().rposition(is_selected).map_or(0, |index| index + 1));
    if prefers_set
        && name.is_none()
        && let Some(set) = BackupSet::newest(stored, |backup| !is_other(backup))
        && let Some(index) = all.iter().rposition(|backup| backup.set == set.parts[0].set)
        && let Some(newer) = all.split_off(index + 1).pop()
    {
        tracing::warn!(
            backup = %newer.name(),
            "ignoring a later backup that is not in the newest complete set; --backup selects it"
        );
    }
    Ok(all)
}

/// Returns the result of [`list_for_restore`] for each backup to verify: for all parts of
/// a set, unless `broker_group` or a backup outside a set is selected.
pub fn list_for_verify(
    all: &[Manifest],
    name: Option<&str>,
    broker_group: Option<&str>,
) -> Result<Vec<Vec<Manifest>>, Failure> {
    let is_single = |backup: &Manifest| backup.set.is_empty() && name == Some(&*backup.name());
    if broker_group.is_some() || all.is_empty() || all.iter().any(is_single) {
        return Ok(vec![list_for_restore(all, name, broker_group, true)?]);
    }
    let is_selected = |backup: &Manifest| name.is_none_or(|name| backup.name() == name);
    let Some(set) = BackupSet::newest(all, is_selected) else {
        let text =
            format!("there is no complete backup set {}", name.unwrap_or("in this location"));
        return Err(Failure::new(Exit::NotFound, text)
            .hint("run `raftmq backup create`, or verify one broker group with --broker-group"));
    };
    (set.parts.iter())
        .map(|part| list_for_restore(all, name, Some(&part.broker_group_id), true))
        .collect()
}

/// Makes `parts` one set.
pub(super) fn link(parts: &mut [Manifest]) {
    let names: Vec<_> = parts.iter().map(Manifest::name).collect();
    for part in parts {
        part.set.clone_from(&names);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::LogPart;

    fn part(broker_group: &str, last_index: u64) -> Manifest {
        Manifest {
            broker_group: broker_group.to_owned(),
            broker_group_id: broker_group.to_owned(),
            begun_ms: last_index,
            catalog_revision: last_index,
            log: vec![LogPart { last_index, ..LogPart::default() }],
            ..Manifest::new()
        }
    }

    #[test]
    fn restore_selects_the_parts_of_one_complete_set() {
        // The first two sets ran concurrently, and the third lacks a manifest.
        let mut all = Vec::new();
        for (a, b) in [(1, 4), (3, 2), (5, 6)] {
            let mut parts = [part("a", a), part("b", b)];
            link(&mut parts);
            all.extend(parts);
        }
        all[5] = part("b", 7);
        for (name, broker_group, prefers_set, expected) in [
            (None, "a", true, 3),
            (None, "b", true, 2),
            (None, "b", false, 7),
            (Some(all[0].name()), "b", true, 4),
            (Some(all[5].name()), "b", true, 7),
        ] {
            let backups = list_for_restore(&all, name.as_deref(), Some(broker_group), prefers_set);
            assert_eq!(backups.unwrap().pop().unwrap().begun_ms, expected);
        }
        assert_eq!(BackupSet::newest(&all, |_| true).unwrap().newest_catalog().unwrap(), "a");
        assert!(BackupSet::newest(&all[4..], |_| true).is_none());
    }
}
