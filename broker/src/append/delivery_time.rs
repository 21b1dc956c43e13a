//! Timer messages: computes their delivery time, and encodes the handles that recall them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use broker_core::BrokerState;
use broker_core::delay::timers::timer_slot;
use config::broker::BrokerConfig;
use protocol::message::{find_property, set_property};
use store::{TIMER_DEL_UNIQKEY, TIMER_OUT_MS};

/// The message properties that can set a delivery time, in the order in which upstream checks them.
pub(crate) const TIMER_PROPERTIES: &[&str] =
    &["TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS"];

/// The settings for delivery times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeliveryTimeLimits {
    /// `timerPrecisionMs`.
    pub(crate) precision_ms: i64,
    /// `timerMaxDelaySec`, in ms.
    pub(crate) max_delay_ms: i64,
}

impl DeliveryTimeLimits {
    pub(crate) fn new(broker: &BrokerState, config: &BrokerConfig) -> Self {
        Self {
            precision_ms: broker.timers.settings().precision_ms,
            max_delay_ms: i64::from(config.timer_max_delay_sec) * 1000,
        }
    }
}

/// The error for an illegal delivery time. A delivery time is illegal if it is not a number, or if
/// it is too far in the future. This error is also returned for an attempt to recall a message that
/// is already due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IllegalDeliveryTime;

/// Returns the time of the timer slot in which the message is due, which is the value for its
/// `TIMER_OUT_MS` property. Returns `None` if the message is to be delivered at once. This follows
/// upstream's `HookUtils.transformTimerMessage`.
pub(crate) fn delivery_slot_ms(
    properties: &[u8],
    now: i64,
    limits: &DeliveryTimeLimits,
) -> Result<Option<i64>, IllegalDeliveryTime> {
    // A message that already has `TIMER_OUT_MS` was delayed and delivered before, and a client is
    // now resending it with all its properties. Do not delay it again.
    if find_property(properties, TIMER_OUT_MS).is_some() {
        return Ok(None);
    }

    // The first timer property that is present gives either a delay or an absolute time.
    let timer_property = TIMER_PROPERTIES
        .iter()
        .find_map(|name| Some((*name, find_property(properties, name)?)));
    let Some((name, text)) = timer_property else {
        return Ok(None);
    };
    let value: i64 = std::str::from_utf8(text)
        .ok()
        .and_then(|v| v.parse().ok())
        .ok_or(IllegalDeliveryTime)?;
    let deliver_at = match name {
        "TIMER_DELAY_SEC" => now.saturating_add(value.saturating_mul(1000)),
        "TIMER_DELAY_MS" => now.saturating_add(value),
        _ => value,
    };

    // A message that is already due is delivered at once, unless it is a *recall marker*. That is a
    // message with `TIMER_DEL_UNIQKEY`, which cancels a delayed message. A marker has the same
    // delivery time as the message that it cancels. So if the marker is already due, the recall
    // comes too late and is rejected.
    if deliver_at <= now {
        return match find_property(properties, TIMER_DEL_UNIQKEY) {
            Some(_) => Err(IllegalDeliveryTime),
            None => Ok(None),
        };
    }
    if deliver_at - now > limits.max_delay_ms {
        return Err(IllegalDeliveryTime);
    }
    Ok(Some(timer_slot(deliver_at, limits.precision_ms)))
}

/// Adds the properties that say when, and to which topic and queue, a timer message is delivered.
pub(crate) fn set_timer_target(properties: &mut Vec<u8>, topic: &str, queue_id: i32, slot_ms: i64) {
    set_property(properties, TIMER_OUT_MS, slot_ms.to_string().as_bytes());
    set_property(properties, "REAL_TOPIC", topic.as_bytes());
    set_property(properties, "REAL_QID", queue_id.to_string().as_bytes());
}

/// A handle with which a producer can recall a timer message. The broker returns it in the response
/// to the send (upstream `RecallMessageHandle.HandleV1`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecallHandle {
    pub(crate) topic: String,
    pub(crate) broker_name: String,
    pub(crate) delivery_timestamp_ms: i64,
    pub(crate) unique_key: String,
}

impl RecallHandle {
    pub(crate) fn encode(&self) -> String {
        let Self {
            topic,
            broker_name,
            delivery_timestamp_ms: deliver_ms,
            unique_key,
        } = self;
        URL_SAFE.encode(format!(
            "v1 {topic} {broker_name} {deliver_ms} {unique_key}"
        ))
    }

    /// Decodes a handle, which is `v1 <topic> <broker name> <delivery time> <unique
    /// key>` in Base64. Returns `None` if it is malformed.
    pub(crate) fn decode(handle: &str) -> Option<Self> {
        // Like Java's decoder, accept a handle without padding.
        let engine = base64::engine::GeneralPurpose::new(
            &base64::alphabet::URL_SAFE,
            base64::engine::GeneralPurposeConfig::new()
                .with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent),
        );
        let text = String::from_utf8(engine.decode(handle).ok()?).ok()?;

        let mut parts = text.split(' ');
        if parts.next() != Some("v1") || text.contains(char::is_control) {
            return None;
        }
        let mut part = || parts.next().map(str::to_owned);
        Some(Self {
            topic: part()?,
            broker_name: part()?,
            // As in upstream, an invalid number counts as a time in the past.
            delivery_timestamp_ms: part()?.parse().unwrap_or(-1),
            unique_key: part().filter(|key| !key.is_empty())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use protocol::message::push_property;

    use super::*;

    const NOW: i64 = 1_797_550_880_095;
    const RULES: DeliveryTimeLimits = DeliveryTimeLimits {
        precision_ms: 1000,
        max_delay_ms: 259_200_000,
    };

    fn properties(pairs: &[(&str, &str)]) -> Vec<u8> {
        let mut all = Vec::new();
        for (name, value) in pairs {
            push_property(&mut all, name, value.as_bytes());
        }
        all
    }

    #[test]
    fn the_timer_slot_of_a_message_ends_by_its_delivery_time() {
        for (pairs, expected) in [
            // The expected value comes from a 5.3.3 broker.
            (
                &[("TIMER_DELAY_MS", "2000")][..],
                Ok(Some(1_797_550_882_000)),
            ),
            (
                &[("TIMER_DELIVER_MS", "1797558080095")],
                Ok(Some(1_797_558_080_000)),
            ),
            (
                &[("TIMER_DELIVER_MS", "1797558080000")],
                Ok(Some(1_797_558_079_000)),
            ),
            (
                &[("TIMER_DELAY_SEC", "216000")],
                Ok(Some(1_797_766_880_000)),
            ),
            (
                &[("TIMER_DELIVER_MS", "1"), ("TIMER_DELAY_SEC", "1")],
                Ok(Some(1_797_550_881_000)),
            ),
            // Delivered at once.
            (&[("TIMER_DELIVER_MS", "5")], Ok(None)),
            (&[("TIMER_DELAY_SEC", "0")], Ok(None)),
            (&[("TIMER_DELAY_MS", "-7")], Ok(None)),
            (
                &[("TIMER_DELAY_MS", "2000"), ("TIMER_OUT_MS", "1")],
                Ok(None),
            ),
            (&[("KEYS", "k")], Ok(None)),
            // Rejected.
            (&[("TIMER_DELAY_SEC", "259201")], Err(IllegalDeliveryTime)),
            (
                &[("TIMER_DELAY_SEC", "9223372036854775807")],
                Err(IllegalDeliveryTime),
            ),
            (&[("TIMER_DELAY_SEC", "soon")], Err(IllegalDeliveryTime)),
            (
                &[("TIMER_DELIVER_MS", "5"), ("TIMER_DEL_UNIQKEY", "T+k")],
                Err(IllegalDeliveryTime),
            ),
        ] {
            assert_eq!(
                delivery_slot_ms(&properties(pairs), NOW, &RULES),
                expected,
                "{pairs:?}"
            );
        }
    }

    #[test]
    fn recall_handles_round_trip_and_malformed_ones_are_rejected() {
        let handle = RecallHandle {
            topic: "T".to_owned(),
            broker_name: "broker-a".to_owned(),
            delivery_timestamp_ms: 1_797_558_080_001,
            unique_key: "0A000001000100000000000000000000".to_owned(),
        };
        let text = handle.encode();
        assert_eq!(
            text,
            "djEgVCBicm9rZXItYSAxNzk3NTU4MDgwMDAxIDBBMDAwMDAxMDAwMTAwMDAwMDAwMDAwMDAwMDAwMDAw"
        );
        assert_eq!(RecallHandle::decode(&text), Some(handle));

        for wrong in [
            "",
            "v1",
            "djEgVA==",
            "djIgVCBiIDEgaw==",
            "%%%",
            "djEgVCBiIDEg",
            &URL_SAFE.encode("v1 T b 1 line\nbreak"),
        ] {
            assert_eq!(RecallHandle::decode(wrong), None, "{wrong}");
        }
    }
}
