//! Fair sharing of a limit among users.

/// The most that one user may hold while all other users together hold `held_by_others` of `limit`:
/// three quarters of the remainder. A user who arrives later therefore still finds room.
pub fn user_share(limit: usize, held_by_others: usize) -> usize {
    let room = limit.saturating_sub(held_by_others);
    room - room / 4
}
