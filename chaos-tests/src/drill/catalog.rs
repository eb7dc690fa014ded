//! All drills there are. A new one is a few lines in [`super::faults`] or [`super::combined`], and, if it breaks something
//! new, a file in [`crate::fault`].

use std::sync::LazyLock;

use super::combined::{CLIENT_PLANS, CLIENTS, FEATURE_PLANS, FEATURES, RARE, under};
use super::faults::{DRILLS, UPGRADE};
use super::messages::under_messages;
use super::parts::refused_in_time;
use super::{Drill, Need};

/// Every drill, in the order of `chaos list`.
pub fn all() -> &'static [Drill] {
    static ALL: LazyLock<Vec<Drill>> = LazyLock::new(|| {
        let of_features = FEATURES.iter().flat_map(|load| {
            let plans = FEATURE_PLANS.iter();
            plans.map(move |plan| Drill { expect: load.expect, ..under(load, plan) })
        });
        let of_clients = CLIENTS.iter().flat_map(|load| {
            CLIENT_PLANS.iter().map(move |plan| {
                if load.name.starts_with("classic") && plan.name == "isolate-leader" {
                    Drill { expect: refused_in_time, ..under(load, plan) }
                } else {
                    under(load, plan)
                }
            })
        });
        let under_messages = DRILLS.iter().filter_map(under_messages);
        let drills = DRILLS.iter().copied().chain([UPGRADE]);
        drills.chain(of_features).chain(of_clients).chain(under_messages).collect()
    });
    &ALL
}

/// The drill of a name.
pub fn find(name: &str) -> Option<&'static Drill> {
    all().iter().find(|drill| drill.name == name)
}

/// The drills of a suite: `smoke` takes a few minutes and is part of the project's own tests;
/// `messages` has every fault under everything that messages can do; `ci` has each other drill once,
/// and a few of `messages`. Drills for figures, and those of rare clients, are in none.
pub fn suite(name: &str) -> Option<Vec<&'static Drill>> {
    let in_suite = |drill: &&Drill| match name {
        "smoke" => SMOKE.contains(&drill.name),
        "messages" => drill.faults_of.is_some(),
        "ci" => match drill.faults_of {
            Some(_) => TELLING.contains(&drill.name),
            None => {
                let is_rare = |need: &Need| RARE.iter().any(|it| *need == Need::Client(*it));
                let is_left_out = FIGURES.contains(&drill.name) || drill.name == UPGRADE.name;
                !is_left_out && !drill.needs.iter().any(is_rare)
            }
        },
        _ => false,
    };
    let mut drills: Vec<_> = all().iter().filter(in_suite).collect();
    // The longest begin first, so that none of them is left over at the end.
    drills.sort_by_key(|drill| drill.faults_of.is_none());
    (!drills.is_empty()).then_some(drills)
}

/// Leaders are killed in `administration`.
const SMOKE: &[&str] = &[
    "administration",
    "pause-leader",
    "isolate-leader",
    "power-cut-all",
    "damaged-log",
    "flush-error",
    "clock-jump",
    "features",
];

/// Those of the suite `messages` that `ci` has: what moves all state of messages to another node, and
/// what no other drill does to it.
const TELLING: &[&str] = &[
    "messages-bad-links",
    "messages-restart-storm",
    "messages-emptied-disk",
    "messages-lagging-node",
];

/// Many faults, close together: they try nothing that others do not, and give distributions.
const FIGURES: &[&str] = &["leader-kills", "power-cuts"];
