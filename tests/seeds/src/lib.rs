//! Selects the seeds that a simulation runs.
//!
//! Every simulation in the workspace reads the same variable: `SIMULATION_SEEDS=100..200` runs the
//! seeds 100 to 199, and `SIMULATION_SEEDS=17..18` replays seed 17. This crate has no dependencies,
//! so the tests of any crate can use it without building the servers.

use std::ops::Range;

const VARIABLE: &str = "SIMULATION_SEEDS";

/// Returns the seeds in `SIMULATION_SEEDS`, or `default` if the variable is not set.
///
/// # Panics
///
/// Panics if the value is not a range with at least one seed.
pub fn selected_seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(VARIABLE) else {
        return default;
    };
    parse(&text).unwrap_or_else(|| panic!("{VARIABLE}={text} is not a range such as 17..18"))
}

/// Whether `SIMULATION_SEEDS` selects exactly one seed, as it does when a failure is replayed.
pub fn is_replay() -> bool {
    selected_seeds(0..0).count() == 1
}

/// Returns the variable assignment that replays `seed`, for the message of a failed test.
pub fn replay_assignment(seed: u64) -> String {
    format!("{VARIABLE}={seed}..{}", seed + 1)
}

fn parse(text: &str) -> Option<Range<u64>> {
    let (start, end) = text.split_once("..")?;
    let seeds = start.parse().ok()?..end.parse().ok()?;
    (!seeds.is_empty()).then_some(seeds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_range_with_at_least_one_seed_is_accepted() {
        assert_eq!(parse("17..18"), Some(17..18));
        for text in ["", "17", "17..", "17..17", "18..17", "17..=18"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
