//! Codes of [`Status`](crate::message::Status). Errors are in the response, and the gRPC status is
//! OK.

macro_rules! codes {
    ($($(#[$meta:meta])* $name:ident = $code:literal,)*) => { $($(#[$meta])* pub const $name: i32 = $code;)* };
}

codes! {
    OK = 20_000,
    /// The messages of the request have different outcomes.
    MULTIPLE_RESULTS = 30_000,
    BAD_REQUEST = 40_000,
    ILLEGAL_TOPIC = 40_002,
    ILLEGAL_CONSUMER_GROUP = 40_003,
    ILLEGAL_MESSAGE_TAG = 40_004,
    ILLEGAL_MESSAGE_KEY = 40_005,
    ILLEGAL_MESSAGE_GROUP = 40_006,
    ILLEGAL_MESSAGE_PROPERTY_KEY = 40_007,
    INVALID_TRANSACTION_ID = 40_008,
    ILLEGAL_MESSAGE_ID = 40_009,
    ILLEGAL_FILTER_EXPRESSION = 40_010,
    ILLEGAL_INVISIBLE_TIME = 40_011,
    ILLEGAL_DELIVERY_TIME = 40_012,
    INVALID_RECEIPT_HANDLE = 40_013,
    MESSAGE_PROPERTY_CONFLICT_WITH_TYPE = 40_014,
    UNRECOGNIZED_CLIENT_TYPE = 40_015,
    MESSAGE_CORRUPTED = 40_016,
    CLIENT_ID_REQUIRED = 40_017,
    UNAUTHORIZED = 40_100,
    FORBIDDEN = 40_300,
    MESSAGE_NOT_FOUND = 40_401,
    TOPIC_NOT_FOUND = 40_402,
    CONSUMER_GROUP_NOT_FOUND = 40_403,
    MESSAGE_BODY_TOO_LARGE = 41_301,
    MESSAGE_BODY_EMPTY = 41_302,
    /// The only code after which clients wait before they try again.
    TOO_MANY_REQUESTS = 42_900,
    MESSAGE_PROPERTIES_TOO_LARGE = 43_101,
    INTERNAL_SERVER_ERROR = 50_001,
    HA_NOT_AVAILABLE = 50_002,
    NOT_IMPLEMENTED = 50_100,
    MASTER_PERSISTENCE_TIMEOUT = 50_401,
    SLAVE_PERSISTENCE_TIMEOUT = 50_402,
}
