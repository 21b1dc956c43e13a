//! The question before a command hides or deletes messages.

use std::io::IsTerminal as _;

use anyhow::{Result, ensure};
use clap::Args;

/// What a command is about to do to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageLossToConfirm {
    /// They stay stored, but consumers do not get them. This is easily done by mistake, so a script
    /// must say `--yes`.
    Hidden,
    /// They are deleted, which is what the command is for. A script goes ahead.
    Deleted,
}

#[derive(Args, Debug)]
pub(crate) struct ConfirmArgs {
    /// Hide or delete messages without a question. Without a terminal, hiding them needs this
    #[arg(short = 'y', long)]
    yes: bool,
}

impl ConfirmArgs {
    /// The question for `--accept-loss`, if that is given.
    pub(crate) fn confirm_loss(&self, accept_loss: bool) -> Result<()> {
        if !accept_loss {
            return Ok(());
        }
        self.confirm(
            MessageLossToConfirm::Deleted,
            "Acknowledged messages may be lost",
        )
    }

    /// Fails unless the command may go ahead. Call it before the first change. `effect` is a
    /// sentence without its period.
    pub(crate) fn confirm(&self, loss: MessageLossToConfirm, effect: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        let input = std::io::stdin();
        if !input.is_terminal() {
            ensure!(
                loss == MessageLossToConfirm::Deleted,
                "{effect}. Nothing was changed; add --yes to do it"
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
