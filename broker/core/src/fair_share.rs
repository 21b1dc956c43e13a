//! Fair sharing of a limit among users.

/// Returns the largest part of `limit` that one user may hold, given that all other users together
/// hold `held_by_others`. The share is three quarters of what the other users leave free, so a user
/// who arrives later still finds room.
pub fn user_share(limit: usize, held_by_others: usize) -> usize {
    let room = limit.saturating_sub(held_by_others);
    room - room / 4
}
