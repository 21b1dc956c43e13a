//! The retry policies that the broker sends to push consumers. The published clients differ in two
//! ways. Not every client can read every policy. And while one message waits for its retry, clients
//! treat the rest of its batch differently.

use broker_core::pop::queue::MAX_BATCH;
use grpc::message::{CustomizedBackoff, Duration, ExponentialBackoff, RetryPolicy};

use super::messages::{MAX_RETRY_DELAYS, duration};

/// The longest time for which a consumer may keep a message invisible.
pub(super) const MAX_INVISIBLE_MS: i64 = 12 * 3_600_000;
/// The last version of the Node.js client that is known to misread the `seconds` field of a retry
/// delay as milliseconds.
const NODE_READS_SECONDS_AS_MILLIS: [u32; 3] = [1, 0, 8];
/// The highest multiplier that is tried when a list of retry delays is approximated with an
/// exponential policy. The unit is tenths, so 1,000 means a multiplier of 100.
const MAX_MULTIPLIER_TENTHS: u16 = 1_000;

/// Whether this `x-mq-language` identifies the Node.js client.
pub(super) fn is_node(language: &str) -> bool {
    matches!(language, "HTTP" | "NODE_JS")
}

/// Returns the retry policy to send to a gRPC client, adapted to the client's language
/// (`x-mq-language`) and version.
///
/// `delays_ms` has the delay before each retry. Its last delay also applies to all further retries.
pub(super) fn for_client(
    (language, version): (&str, &str),
    delays_ms: &[i64],
    max_retries: i32,
) -> RetryPolicy {
    let delays_ms = delays_ms.iter().map(|ms| (*ms).clamp(0, MAX_INVISIBLE_MS));
    let mut policy = RetryPolicy {
        max_attempts: max_retries.saturating_add(1),
        ..RetryPolicy::default()
    };

    if is_node(language) {
        // The Node.js client ignores a list of delays and would retry immediately, so it gets an
        // exponential policy that approximates the list.
        let (initial_ms, max_ms, multiplier) =
            exponential_fit(&Vec::from_iter(delays_ms), max_retries);

        // Old versions of that client misread the `seconds` field of a duration as milliseconds.
        // For those versions, put the number of milliseconds into that field.
        let version_numbers = version.split('.').map_while(|n| n.parse::<u32>().ok());
        let last_affected_version = NODE_READS_SECONDS_AS_MILLIS;
        let reads_seconds_as_millis = version_numbers.le(last_affected_version);
        let encode = if reads_seconds_as_millis {
            seconds
        } else {
            duration
        };

        policy.exponential_backoff = Some(ExponentialBackoff {
            initial: Some(encode(initial_ms)),
            max: Some(encode(max_ms)),
            multiplier,
        });
    } else {
        let encode = |ms| match language {
            // The Python client drops fractions of a second, so round up.
            "PYTHON" => seconds((ms + 999) / 1_000),
            _ => duration(ms),
        };
        let encoded_delays = delays_ms.map(encode).collect();
        policy.customized_backoff = Some(CustomizedBackoff {
            next: encoded_delays,
        });
    }

    policy
}

fn seconds(seconds: i64) -> Duration {
    Duration { seconds, nanos: 0 }
}

/// Approximates a list of retry delays with an exponential policy. Returns the initial delay, the
/// maximum delay and the multiplier.
///
/// The function chooses the smallest multiplier that makes the total of all retry delays at least
/// as long as with the list. So if a message has enough retries to outlast an outage with the list,
/// it also has enough with the exponential policy.
fn exponential_fit(delays_ms: &[i64], max_retries: i32) -> (i64, i64, f32) {
    let retries = usize::try_from(max_retries).map_or(1, |n| n.clamp(1, MAX_RETRY_DELAYS));
    let repeated_last = delays_ms.last().into_iter().cycle();
    let retry_delays = || delays_ms.iter().chain(repeated_last.clone()).take(retries);
    let initial = retry_delays().next().map_or(1, |first| (*first).max(1));
    let max = retry_delays().fold(initial, |max, delay| max.max(*delay));

    // Try the multipliers from 1.0 upwards, in steps of a tenth.
    let list_total = retry_delays().sum::<i64>() as f64;
    let exponential_total = |tenths: u16| -> f64 {
        let next = |delay: &f64| Some((delay * f64::from(tenths) / 10.0).min(max as f64));
        let delays = std::iter::successors(Some(initial as f64), next);
        delays.take(retries).sum()
    };
    let tenths =
        (10..MAX_MULTIPLIER_TENTHS).find(|tenths| exponential_total(*tenths) >= list_total);
    let multiplier = f32::from(tenths.unwrap_or(MAX_MULTIPLIER_TENTHS)) / 10.0;
    (initial, max, multiplier)
}

/// The maximum number of messages that a push consumer of an ordered group gets at once. The number
/// depends on the client's language. While a failed message waits for its retry, the Go client
/// continues with the rest of its batch, which would break the order.
pub(super) fn ordered_batch_size(language: &str) -> usize {
    if language == "GO" { 1 } else { MAX_BATCH }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exponential_retry_policy_lasts_as_long_as_the_delay_list() {
        for (delays, retries, expected) in [
            (&[3_000, 6_000, 10_000][..], 16, (3_000, 10_000, 2.0)),
            (&[1_000, 5_000, 60_000], 2, (1_000, 5_000, 5.0)),
            (&[500], i32::MAX, (500, 500, 1.0)),
            (&[9_000, 1_000], 3, (9_000, 9_000, 1.0)),
            (&[0, 1_000], 3, (1, 1_000, 100.0)),
            (&[1_000, 5_000], 0, (1_000, 1_000, 1.0)),
            (&[], 16, (1, 1, 1.0)),
        ] {
            assert_eq!(exponential_fit(delays, retries), expected, "{delays:?}");
        }
    }
}
