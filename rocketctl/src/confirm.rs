//! The confirmation prompt of commands that skip or delete messages.

use std::io::IsTerminal as _;

use anyhow::{Result, ensure};
use clap::Args;

/// What a command is about to do to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageLoss {
    /// The messages stay stored, but consumers skip them. This is easily done by mistake, so a
    /// script must pass `--yes`.
    Hidden,
    /// The messages are deleted, which is the purpose of the command. A script needs no `--yes`.
    Deleted,
}

#[derive(Args, Debug)]
pub(crate) struct ConfirmArgs {
    /// Skip the confirmation prompt. Scripts need this for commands that make consumers skip
    /// messages
    #[arg(short = 'y', long)]
    yes: bool,
}

impl ConfirmArgs {
    /// Asks the user to confirm the possible loss of messages if `--accept-loss` was given.
    /// Otherwise there is nothing to confirm.
    pub(crate) fn confirm_loss(&self, accept_loss: bool) -> Result<()> {
        if !accept_loss {
            return Ok(());
        }
        self.confirm(MessageLoss::Deleted, "Acknowledged messages may be lost")
    }

    /// Asks the user to confirm `effect`, a sentence without its period, and fails unless the
    /// command may proceed. Call this before the first change.
    pub(crate) fn confirm(&self, loss: MessageLoss, effect: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }

        let input = std::io::stdin();

        // A script cannot be asked. It may delete messages, but needs `--yes` to hide them.
        if !input.is_terminal() {
            ensure!(
                loss == MessageLoss::Deleted,
                "{effect}. Nothing was changed; add --yes to proceed"
            );
            return Ok(());
        }

        eprint!("{effect}. Continue? [y/N] ");
        let mut answer = String::new();
        input.read_line(&mut answer)?;
        let is_yes = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
        ensure!(is_yes, "nothing was changed");
        Ok(())
    }
}
