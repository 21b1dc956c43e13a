//! Tracks the due delayed messages that a slave has sent to another master while acting for its own
//! master. This is needed if only a part of a batch was sent, because the slave's delivery offsets
//! cannot express such partial progress.

use std::collections::BTreeSet;

use runtime::sync::Mutex;

/// The log positions of *escaped* messages. A due message has escaped if this broker has delivered
/// it to another master, while other messages of its batch are still undelivered. When another
/// member of the group takes over the delivery, it also takes over these positions, and skips the
/// escaped messages.
#[derive(Debug, Default)]
pub struct EscapedDueMessages(Mutex<BTreeSet<u64>>);

impl EscapedDueMessages {
    /// All positions, in ascending order.
    pub fn to_vec(&self) -> Vec<u64> {
        self.0.lock().iter().copied().collect()
    }

    /// Adds the log positions of escaped messages. The positions must lie within this broker's log.
    pub fn extend(&self, positions: impl IntoIterator<Item = u64>) {
        self.0.lock().extend(positions);
    }

    /// Removes and returns all positions.
    pub fn take(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.0.lock())
    }

    /// Sends the messages of a batch that have not escaped yet, and returns the first error.
    ///
    /// `batch` holds the log positions of the messages. `send` receives the indices of the messages
    /// to send, and returns an outcome for each of them. If `send` returns too few outcomes,
    /// `missing_outcome` provides the errors for the remaining messages.
    pub(crate) fn send_rest<E>(
        &self,
        batch: &[u64],
        missing_outcome: impl Fn() -> E,
        send: impl FnOnce(&[usize]) -> Vec<Result<(), E>>,
    ) -> Result<(), E> {
        let is_unsent = |index: &usize| !self.0.lock().contains(&batch[*index]);
        let unsent = Vec::from_iter((0..batch.len()).filter(is_unsent));
        let missing = std::iter::repeat_with(|| Err(missing_outcome()));
        let outcomes = send(&unsent).into_iter().chain(missing);

        // Remember each message that was sent, so that a retry of the batch skips it.
        let mut escaped = self.0.lock();
        let mut result = Ok(());
        for (index, outcome) in unsent.into_iter().zip(outcomes) {
            escaped.extend(outcome.is_ok().then_some(batch[index]));
            result = result.and(outcome);
        }

        // If the whole batch has been sent, the delivery offset can move past it. The positions of
        // its messages are then no longer needed.
        if result.is_ok() {
            for position in batch {
                escaped.remove(position);
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_messages_are_not_sent_again() {
        let escaped = EscapedDueMessages::default();
        let send = |batch: &[u64], expected: &[usize], outcomes| {
            escaped.send_rest(batch, String::new, |unsent| {
                assert_eq!(unsent, expected);
                outcomes
            })
        };
        let refused = || Err("busy".to_owned());
        let outcomes = vec![Ok(()), refused(), Ok(())];
        assert_eq!(send(&[10, 20, 30, 40], &[0, 1, 2, 3], outcomes), refused());
        // A batch of another delay level comes in between.
        assert_eq!(send(&[50], &[0], vec![Ok(())]), Ok(()));
        assert_eq!(escaped.to_vec(), [10, 30], "the fourth has no outcome");
        // The retry of the first batch may contain more messages than the first attempt did.
        let batch = [10, 20, 30, 40, 60];
        assert_eq!(send(&batch, &[1, 3, 4], vec![Ok(()); 3]), Ok(()));
        assert!(escaped.take().is_empty(), "a complete batch is forgotten");
    }
}
