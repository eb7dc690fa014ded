//! The terminal's side of a backup transfer or an offline recovery, for `raftmq backup` and
//! `raftmq cluster recover`.

use raftmq_ops::backup::{self, TransferMeter};
use raftmq_proto::names::shell_quote;
use raftmq_raft_store::state_machine::applying_index;

use crate::output::{self, OutputArgs};
use crate::progress::Progress;

/// Returns a meter that shows a progress bar. A `limit` of 0 bytes per second means no limit.
pub fn meter(output: OutputArgs, limit: u64) -> TransferMeter {
    let mut bar = Progress::new(output, 0);
    TransferMeter::new(limit, move |backup::Progress { bytes, total_bytes, bytes_per_second }| {
        let mut text = format!("{} of about {}", output::bytes(bytes), output::bytes(total_bytes));
        if let Some(rate) = bytes_per_second {
            text += &format!(", {}/s", output::bytes(rate));
        }
        bar.set_total(total_bytes);
        bar.show(bytes, &text);
    })
}

/// Makes a panic name the entry that was being applied.
pub fn name_entry_on_panic() {
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        previous(panic);
        if let Some(index) = applying_index() {
            eprintln!("error: failed to apply log entry {index}");
            eprintln!("hint: `raftmq cluster recover --skip-entry {index}` recovers without it");
        }
    }));
}

/// Returns the steps that start the broker group `name` from the recovered data in `directory`.
pub fn next_steps(name: &str, directory: &str) -> String {
    let name = shell_quote(name);
    let directory = shell_quote(directory);
    format!(
        "Start one node on this directory, with the configuration file of a node of this broker \
         group:\n  \
         raftmq broker --config CONFIG_FILE --broker-group {name} --data-dir {directory}\n\
         It forms a broker group with a new ID. If the cluster has several broker groups, make it a \
         member again. If it owned the catalog, promote a new owner first (docs/guides/catalog.md):\n  \
         raftmq catalog admit {name}\n\
         Then start the other nodes with empty data directories. They join automatically."
    )
}
