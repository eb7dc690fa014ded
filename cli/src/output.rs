//! Command output on standard output: aligned text tables, or one JSON document per line.
//!
//! Errors and logs go to standard error; see the `exit` and `logging` modules.
//! [`raftmq_ops::text`] formats values, and protects output from the text that it quotes.

use std::io::{self, Write};
use std::os::fd::AsFd;

use clap::{Args, ValueEnum};
use raftmq_client::Admin;
use raftmq_ops::ResponseJson;
pub use raftmq_ops::text::*;
use raftmq_proto::raftmq::MissingBrokerGroup;
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

use crate::exit::Failure;

/// The `--help` heading for options that many commands share.
pub const COMMON_OPTIONS: &str = "Common options";

/// The output format of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON document per line.
    Json,
}

/// The `--output` option of every command that prints data.
#[derive(Args, Clone, Copy, Debug)]
pub struct OutputArgs {
    /// Output format: text, or json (one document per line)
    #[arg(long, short, value_enum, default_value_t, global = true, value_name = "FORMAT",
          hide_possible_values = true, help_heading = COMMON_OPTIONS)]
    pub output: Format,
}

impl OutputArgs {
    /// Prints `value` as JSON, or as formatted by `text`. Exits the process if the reader has
    /// closed standard output.
    pub fn print<T: Serialize + ?Sized>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        print(&self.render(value, text)?)
    }

    /// Prints an admin response as the HTTP API returns it, or as formatted by `text`.
    pub fn print_response<M: prost::Name>(
        self,
        response: &M,
        text: impl FnOnce(&M) -> String,
    ) -> Result<(), Failure> {
        self.print(&ResponseJson::new(response), |_| text(response))
    }

    /// Like `print_response`, for a change of the catalog that was made with `admin`.
    pub fn print_change<M: prost::Name>(
        self,
        admin: &Admin,
        response: &M,
        text: impl FnOnce(&M) -> String,
    ) -> Result<(), Failure> {
        self.print(&ResponseJson::of_change(admin, response), |_| text(response))
    }

    /// Prints a list like `print_response`, and then fails if broker groups are `missing` from it.
    /// An empty, incomplete list has no text output, because the missing groups may have entries.
    pub fn print_list<M: prost::Name>(
        self,
        response: &M,
        is_empty: bool,
        missing: &[MissingBrokerGroup],
        text: impl FnOnce(&M) -> String,
    ) -> Result<(), Failure> {
        if is_empty && self.output == Format::Text {
            Failure::check_complete(missing)?;
        }
        self.print_response(response, text)?;
        Failure::check_complete(missing)
    }

    /// Prints like `print`, but continues if the reader has closed standard output. Use it in
    /// commands that have side effects to complete.
    pub fn report<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        self.try_print(value, text).map(drop)
    }

    /// Prints like `print`, but returns `false` if the reader has closed standard output.
    pub fn try_print<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<bool, Failure> {
        write(&self.render(value, text)?)
    }

    fn render<T: Serialize + ?Sized>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<String, Failure> {
        let mut line = match self.output {
            Format::Json => serde_json::to_string(value).map_err(Failure::failed)?,
            Format::Text => text(value),
        };
        if !line.ends_with('\n') {
            line.push('\n');
        }
        Ok(line)
    }
}

/// Prints `text`. Exits with code 0 on a broken pipe, as happens in `raftmq ... | head`.
pub fn print(text: &str) -> Result<(), Failure> {
    if !write(text)? {
        raftmq_broker::exit_immediately(0);
    }
    Ok(())
}

/// Resolves when the reader closes standard output, even if nothing is being written. It never
/// resolves if standard output is a file.
pub(crate) async fn closed() {
    // The pipe is only watched, so it can stay in blocking mode.
    let pipe = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
    match pipe {
        Ok(pipe) if pipe.ready(Interest::ERROR).await.is_ok() => (),
        _ => std::future::pending().await,
    }
}

/// Writes `text` to standard output. Returns `false` if the reader has closed the pipe.
fn write(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(escape_each_line(text).as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::failed(format!("failed to write to standard output: {error}"))),
    }
}
