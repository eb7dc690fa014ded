//! The confirmation that every destructive command requires.
//!
//! A command first gets a preview of what it would lose. It continues if `--execute` is given, or
//! if the user confirms on a terminal. Otherwise it changes nothing and exits with
//! [`Exit::Unconfirmed`].

use std::io::{self, IsTerminal, Write};

use clap::Args;
use raftmq_ops::ResponseJson;
use serde::Serialize;

use crate::exit::{Exit, Failure};
use crate::output::{self, Format, OutputArgs};

/// The `--execute` option of every destructive command.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation. Without this flag and without a terminal, the command only
    /// shows a preview
    #[arg(long)]
    pub execute: bool,
}

impl ConfirmArgs {
    /// Prints `preview`, and succeeds if the command may continue. `question` is a complete
    /// question, such as `Delete topic orders?`.
    ///
    /// With `--execute`, JSON output omits the preview, so that a script reads only the result.
    pub fn confirm<T: Serialize>(
        self,
        output: OutputArgs,
        preview: &T,
        text: impl FnOnce(&T) -> String,
        question: &str,
    ) -> Result<(), Failure> {
        if !self.execute || output.output == Format::Text {
            output.report(preview, text)?;
        }
        self.ask(question)
    }

    /// Like [`Self::confirm`], for a preview that is an admin response.
    pub fn confirm_response<M: prost::Name>(
        self,
        output: OutputArgs,
        preview: &M,
        text: String,
        question: &str,
    ) -> Result<(), Failure> {
        self.confirm(output, &ResponseJson::new(preview), |_| text, question)
    }

    /// Succeeds if the command may continue. The caller has already shown the preview.
    pub fn ask(self, question: &str) -> Result<(), Failure> {
        if self.execute {
            return Ok(());
        }
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            let text = "nothing was changed, because the command was not confirmed";
            let hint = "run the same command with --execute, or on a terminal";
            return Err(Failure::new(Exit::Unconfirmed, text).hint(hint));
        }
        write!(io::stderr(), "{} [y/N] ", output::escape(question))?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::new(Exit::Unconfirmed, "cancelled; nothing was changed")),
        }
    }
}
