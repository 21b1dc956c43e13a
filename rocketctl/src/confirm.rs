//! The confirmation prompt of commands that skip or delete messages.

use std::io::IsTerminal as _;

use anyhow::{Result, ensure};
use clap::Args;

/// The way in which a command makes messages unavailable to consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageLoss {
    /// The messages stay stored, but consumers skip them. This is easy to cause by mistake, so a
    /// script that runs the command must pass `--yes`.
    Hidden,
    /// The messages are deleted. A script needs no `--yes`, because it asks for the deletion
    /// explicitly.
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

    /// Asks the user to confirm `effect`, and fails unless the command may proceed. `effect` is a
    /// sentence without its final period. Call this before the command changes anything.
    pub(crate) fn confirm(&self, loss: MessageLoss, effect: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }

        let input = std::io::stdin();

        // Without a terminal, the caller is a script and cannot answer a prompt. A deletion
        // proceeds, because it is the purpose of the command. Making consumers skip messages is
        // easy to do by mistake, so a script must pass `--yes` for that.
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
