//! The texts for operators, which the broker, the console and the command line share.
//!
//! - [`problem`]: the severity and the remedy of each kind of problem.
//! - [`lag`]: why a consumer group is behind.
//! - [`storage`]: what keeps the messages of a topic.
//! - [`metric_help`]: the help texts of the metrics.
//! - [`text`]: durations and counts, formatted for people.
//!
//! Every function computes its result from the wire types of [`raftmq_proto`], and does no I/O.

pub mod lag;
pub mod metric_help;
pub mod problem;
pub mod storage;
pub mod text;
