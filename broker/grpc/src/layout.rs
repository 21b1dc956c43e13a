//! Limits the memory and the steps for decoding a request.
//!
//! An empty entry of a protobuf list takes two bytes on the wire, but hundreds of bytes once it is
//! decoded, and prost has no limit for lists. So [`decoded_bytes`] first walks over the encoded
//! request without allocating, and estimates its decoded size. A [`Layout`] tells it where the
//! lists and the nested messages are.

use bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use crate::message::*;

/// The memory, in bytes, that one decoded request may take. Message bodies do not count, because
/// they are not copied. The limit is enough for more than 10,000 messages or subscriptions.
pub(crate) const MAX_DECODED_BYTES: usize = 40 << 20;

/// The number of bytes that each encoded field is charged in addition to its content. An empty,
/// repeated or unknown field needs no memory, but it takes time. This charge limits the number of
/// fields in a request.
const FIELD_BYTES: usize = 32;
/// A list doubles its capacity when it is full, so it can have two slots for each entry.
const SLOTS_PER_ENTRY: usize = 2;
/// The first allocation of a list has at least this many slots.
const MIN_LIST_SLOTS: usize = 4;
/// A node of a `BTreeMap` has this many slots, and is about half full.
const MAP_NODE_SLOTS: usize = 12;

/// The fields of a message that need special accounting, by field number. Any other field costs its
/// encoded length, which is right for a string or a number.
pub type Layout = &'static [(u32, Field)];

/// How a field is stored in the decoded message.
#[derive(Clone, Copy, Debug)]
pub enum Field {
    /// A nested message.
    Nested(Layout),
    /// A list or map.
    Repeated {
        /// The size of one slot for an entry.
        slot_bytes: usize,
        /// The number of slots that the first entry allocates.
        min_slots: usize,
        /// The layout of an entry, or `None` if the entries are strings.
        entry: Option<Layout>,
    },
    /// A list of `i32`. On the wire, each number may take as little as one byte.
    Numbers,
    /// Bytes that are not copied, because they share the request's buffer.
    Shared,
}

/// A message that clients send.
pub trait GrpcRequest: prost::Message + Default {
    /// The lists and the nested messages of the message.
    const LAYOUT: Layout;
}

const fn list_of<T>(entry: Layout) -> Field {
    Field::Repeated {
        slot_bytes: size_of::<T>(),
        min_slots: MIN_LIST_SLOTS,
        entry: Some(entry),
    }
}

/// The layout of a message that has only strings and numbers.
const SCALARS: Layout = &[];
/// A nested message that has only strings and numbers.
const FLAT: Field = Field::Nested(SCALARS);
const STRINGS: Field = Field::Repeated {
    slot_bytes: size_of::<String>(),
    min_slots: MIN_LIST_SLOTS,
    entry: None,
};
const STRING_MAP: Field = Field::Repeated {
    slot_bytes: size_of::<(String, String)>(),
    min_slots: MAP_NODE_SLOTS,
    entry: Some(SCALARS),
};

const ENDPOINTS: Field = Field::Nested(&[(2, list_of::<Address>(SCALARS))]);
const BROKER: Field = Field::Nested(&[(3, ENDPOINTS)]);
const MESSAGE_QUEUE: Field = Field::Nested(&[(1, FLAT), (4, BROKER), (5, Field::Numbers)]);

const SYSTEM_PROPERTIES: Field = Field::Nested(&[
    (2, STRINGS),
    (4, FLAT),
    (7, FLAT),
    (9, FLAT),
    (11, FLAT),
    (15, FLAT),
    (19, FLAT),
    (20, FLAT),
]);
const MESSAGE: Layout = &[
    (1, FLAT),
    (2, STRING_MAP),
    (3, SYSTEM_PROPERTIES),
    (4, Field::Shared),
];
const RECOVER_TRANSACTION: Field = Field::Nested(&[(1, Field::Nested(MESSAGE))]);

const EXPONENTIAL_BACKOFF: Field = Field::Nested(&[(1, FLAT), (2, FLAT)]);
const CUSTOMIZED_BACKOFF: Field = Field::Nested(&[(1, list_of::<Duration>(SCALARS))]);
const RETRY_POLICY: Field = Field::Nested(&[(2, EXPONENTIAL_BACKOFF), (3, CUSTOMIZED_BACKOFF)]);
const PUBLISHING: Field = Field::Nested(&[(1, list_of::<Resource>(SCALARS))]);
const SUBSCRIPTION_ENTRIES: Field = list_of::<SubscriptionEntry>(&[(1, FLAT), (2, FLAT)]);
const SUBSCRIPTION: Field = Field::Nested(&[(1, FLAT), (2, SUBSCRIPTION_ENTRIES), (5, FLAT)]);
const METRIC: Field = Field::Nested(&[(2, ENDPOINTS)]);
const SETTINGS: Field = Field::Nested(&[
    (2, ENDPOINTS),
    (3, RETRY_POLICY),
    (4, FLAT),
    (5, PUBLISHING),
    (6, SUBSCRIPTION),
    (7, FLAT),
    (8, METRIC),
]);

/// Implements [`GrpcRequest`], and generates the test that compares each layout with the decoder.
macro_rules! requests {
    ($($request:ty: $layout:expr,)*) => {
        $(impl GrpcRequest for $request {
            const LAYOUT: Layout = $layout;
        })*

        #[test]
        fn estimate_covers_the_allocations_of_every_field_of_every_request() {
            $(tests::check_fields::<$request>(&mut Vec::new());)*
        }
    };
}

requests! {
    AckMessageRequest: &[(1, FLAT), (2, FLAT), (3, list_of::<AckMessageEntry>(SCALARS))],
    ChangeInvisibleDurationRequest: &[(1, FLAT), (2, FLAT), (4, FLAT)],
    EndTransactionRequest: &[(1, FLAT)],
    ForwardMessageToDeadLetterQueueRequest: &[(1, FLAT), (2, FLAT)],
    HeartbeatRequest: &[(1, FLAT)],
    NotifyClientTerminationRequest: &[(1, FLAT)],
    QueryAssignmentRequest: &[(1, FLAT), (2, FLAT), (3, ENDPOINTS)],
    QueryRouteRequest: &[(1, FLAT), (2, ENDPOINTS)],
    RecallMessageRequest: &[(1, FLAT)],
    ReceiveMessageRequest: &[(1, FLAT), (2, MESSAGE_QUEUE), (3, FLAT), (5, FLAT), (7, FLAT)],
    SendMessageRequest: &[(1, list_of::<Message>(MESSAGE))],
    SyncLiteSubscriptionRequest: &[(2, FLAT), (3, FLAT), (4, STRINGS), (6, FLAT)],
    TelemetryCommand: &[
        (1, FLAT), (2, SETTINGS), (3, FLAT), (4, FLAT), (5, RECOVER_TRANSACTION), (9, FLAT),
    ],
}

/// Why a request cannot be decoded.
#[derive(Debug)]
pub(crate) enum DecodeError {
    Malformed(prost::DecodeError),
    /// The decoded request would take more than [`MAX_DECODED_BYTES`].
    TooLarge,
}

/// Returns the memory, in bytes, that a request takes once it is decoded. Fails if the request is
/// malformed, or would take more than [`MAX_DECODED_BYTES`].
pub(crate) fn decoded_bytes<M: GrpcRequest>(encoded: &[u8]) -> Result<usize, DecodeError> {
    let bytes = estimate(encoded, M::LAYOUT).map_err(DecodeError::Malformed)?;
    if bytes > MAX_DECODED_BYTES {
        return Err(DecodeError::TooLarge);
    }
    Ok(bytes)
}

/// Estimates how many bytes decoding a message allocates. Stops early once the estimate exceeds
/// [`MAX_DECODED_BYTES`].
///
/// `layout` lists the fields that need special accounting, by field number. Any other field costs
/// its encoded length. Each field also costs [`FIELD_BYTES`].
fn estimate(mut encoded: &[u8], layout: Layout) -> Result<usize, prost::DecodeError> {
    let mut total_bytes = 0;
    // The entries of a list usually follow one another. If they do not, each run of entries is
    // charged like a new list, which overestimates.
    let mut previous_number = 0;

    while !encoded.is_empty() && total_bytes <= MAX_DECODED_BYTES {
        let (number, wire_type) = decode_key(&mut encoded)?;
        if wire_type == WireType::StartGroup {
            // A group can hold any number of fields, and has no length by which to skip it. Only
            // proto2 has groups, so no client sends one.
            return Ok(MAX_DECODED_BYTES + 1);
        }
        let value = take_value(&mut encoded, number, wire_type)?;
        let field = layout.iter().find(|(listed, _)| *listed == number);

        total_bytes += FIELD_BYTES;
        total_bytes += match field.map(|(_, field)| *field) {
            None => value.len(),
            // The decoded field shares the request's buffer.
            Some(Field::Shared) => 0,
            Some(Field::Nested(nested)) => estimate(value, nested)?,
            // In a list of numbers, each encoded byte may be a whole entry.
            Some(Field::Numbers) => {
                size_of::<i32>() * (MIN_LIST_SLOTS + SLOTS_PER_ENTRY * value.len())
            }
            // One entry of a list costs its slots in the list, plus its content. `entry` is the
            // entry's own layout.
            Some(Field::Repeated {
                slot_bytes,
                min_slots,
                entry,
            }) => {
                let is_first = number != previous_number;
                let slots = if is_first { min_slots } else { SLOTS_PER_ENTRY };
                let content_bytes = match entry {
                    Some(entry_layout) => estimate(value, entry_layout)?,
                    None => value.len(),
                };
                slots * slot_bytes + content_bytes
            }
        };
        previous_number = number;
    }
    Ok(total_bytes)
}

/// Removes the value of a field from the front of `encoded`. Returns it without its length prefix.
fn take_value<'a>(
    encoded: &mut &'a [u8],
    number: u32,
    wire_type: WireType,
) -> Result<&'a [u8], prost::DecodeError> {
    let mut value = *encoded;
    skip_field(wire_type, number, encoded, DecodeContext::default())?;
    value = &value[..value.len() - encoded.remaining()];

    if wire_type == WireType::LengthDelimited {
        prost::decode_length_delimiter(&mut value)?;
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message as _;
    use prost::encoding::{encode_key, encode_varint};

    use super::*;

    /// Higher than any field number of RocketMQ's API.
    const MAX_FIELD_NUMBER: u32 = 32;

    fn field(number: u32, value: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut encoded);
        encode_varint(value.len() as u64, &mut encoded);
        [&encoded, value].concat()
    }

    /// Encodes a request that has `fields` in the nested message at `path`.
    fn nest(path: &[u32], fields: Vec<u8>) -> Bytes {
        let wrap = |inner: Vec<u8>, number: &u32| field(*number, &inner);
        path.iter().rev().fold(fields, wrap).into()
    }

    /// Repeats each possible field of the nested message at `path`, and compares the estimate with
    /// what the decoder allocates. Then does the same within each field that is a message. The test
    /// learns the schema from the decoder, so it finds a list that a layout lacks.
    pub(super) fn check_fields<M: GrpcRequest>(path: &mut Vec<u32>) {
        for number in 1..=MAX_FIELD_NUMBER {
            let decodes = |value: &[u8]| M::decode(nest(path, field(number, value))).is_ok();

            // A zero byte is valid in a string and in a list of numbers, but not in a message.
            let is_message = decodes(&[]) && !decodes(&[0]);
            let values: &[&[u8]] = if is_message {
                &[&[]]
            } else {
                &[&[], &[1; 100]]
            };
            for value in values {
                for count in [1, 65] {
                    let encoded = nest(path, field(number, value).repeat(count));
                    check_estimate::<M>(&encoded, path, number);
                }
            }

            if is_message {
                path.push(number);
                check_unknown_fields::<M>(path);
                check_fields::<M>(path);
                path.pop();
            }
        }
    }

    /// Checks that the fields in the nested message at `path` are charged although they need no
    /// memory. That finds a nested message that a layout lacks.
    fn check_unknown_fields<M: GrpcRequest>(path: &[u32]) {
        const COUNT: usize = 1_000;

        let encoded = nest(path, field(MAX_FIELD_NUMBER, &[]).repeat(COUNT));
        assert!(
            estimate(&encoded, M::LAYOUT).unwrap() >= COUNT * FIELD_BYTES,
            "the message at {path:?} of {}",
            std::any::type_name::<M>()
        );
    }

    #[test]
    fn a_group_is_refused() {
        let mut encoded = Vec::new();
        encode_key(MAX_FIELD_NUMBER, WireType::StartGroup, &mut encoded);
        encode_key(MAX_FIELD_NUMBER, WireType::EndGroup, &mut encoded);
        assert!(decoded_bytes::<HeartbeatRequest>(&encoded).is_err());
    }

    fn check_estimate<M: GrpcRequest>(encoded: &Bytes, path: &[u32], number: u32) {
        let input = encoded.clone();
        let mut decoded = None;
        let allocations = allocation_counter::measure(|| decoded = M::decode(input).ok());
        if decoded.is_some() {
            let estimated_bytes = estimate(encoded, M::LAYOUT).unwrap();
            assert!(
                allocations.bytes_current <= i64::try_from(estimated_bytes).unwrap(),
                "field {number} at {path:?} of {}: {allocations:?}, estimated {estimated_bytes}",
                std::any::type_name::<M>()
            );
        }
    }

    #[test]
    fn number_of_messages_is_limited_but_their_bodies_are_not() {
        let send = |count: usize, body: Bytes| {
            let message = Message {
                topic: Some(Resource::named("orders")),
                user_properties: [("region".to_owned(), "north".to_owned())].into(),
                system_properties: Some(SystemProperties {
                    message_id: "0".repeat(34),
                    keys: vec!["order-1".to_owned()],
                    ..Default::default()
                }),
                body,
            };
            let messages = vec![message; count];
            decoded_bytes::<SendMessageRequest>(&SendMessageRequest { messages }.encode_to_vec())
        };

        assert!(send(10_000, Bytes::new()).is_ok());
        assert!(send(1, vec![0; MAX_DECODED_BYTES + 1].into()).is_ok());

        let error = send(MAX_DECODED_BYTES / size_of::<Message>(), Bytes::new()).unwrap_err();
        assert!(matches!(error, DecodeError::TooLarge), "{error:?}");
    }
}
