use bytes::BytesMut;
use proptest::prelude::*;

use super::frame::split_frame;
use super::pull::{OutgoingPullResponseHeader, PullHeader, encode_pull_response};
use super::send::{SendHeader, SendResponse, SendResponseTemplate, encode_send_response};
use super::*;
use crate::header::{
    PullMessageResponseHeader, SendMessageRequestHeader, SendMessageRequestHeaderV2,
    SendMessageResponseHeader,
};

fn json(text: &str) -> RemotingHeaderView<'_> {
    RemotingHeaderView::parse(SerializeType::Json, text.as_bytes()).unwrap()
}

/// Text with all characters that JSON escapes, and with characters that need two UTF-16 code units.
fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        "[a-zA-Z0-9%_@#.:-]{0,30}",
        "[a-z\u{1}\u{2}\"\\\\/\n\t\u{e9}\u{4e2d}\u{1F600}]{0,20}",
        any::<String>(),
    ]
}

fn command() -> impl Strategy<Value = RemotingCommand> {
    (
        (
            any::<i16>(),
            any::<i16>(),
            any::<i32>(),
            any::<i32>(),
            0..14i64,
        ),
        proptest::option::of(
            text().prop_filter("an empty remark is none", |text| !text.is_empty()),
        ),
        proptest::collection::btree_map(text(), text(), 0..24),
        proptest::collection::vec(any::<u8>(), 0..100),
        any::<bool>(),
    )
        .prop_map(
            |(numbers, remark, ext_fields, body, binary)| RemotingCommand {
                code: numbers.0.into(),
                language: LanguageCode::from_number(numbers.4),
                version: numbers.1.into(),
                opaque: numbers.2,
                flag: numbers.3,
                remark,
                ext_fields,
                body: body.into(),
                serialize_type: if binary {
                    SerializeType::RocketMq
                } else {
                    SerializeType::Json
                },
            },
        )
}

proptest! {
    #[test]
    fn frames_round_trip(command in command()) {
        let frame = command.to_frame();
        let length = u32::from_be_bytes(frame[..4].try_into().unwrap()) as usize;
        prop_assert_eq!(length, frame.len() - 4);
        prop_assert_eq!(RemotingCommand::decode(&frame[4..]).unwrap(), command);
    }

    #[test]
    fn the_scanner_reads_what_serde_reads(command in command(), pretty in any::<bool>(), ascii in any::<bool>()) {
        let value = serde_json::json!({
            "unknown": {"nested": ["}\"", 1, {"a": null}]},
            "extFields": command.ext_fields,
            "code": command.code, "version": command.version, "flag": command.flag,
            "language": command.language.name(), "remark": command.remark, "opaque": command.opaque,
            "serializeTypeCurrentRPC": "JSON",
        });
        let mut written = if pretty { serde_json::to_string_pretty(&value) } else { serde_json::to_string(&value) }.unwrap();

        if ascii {
            // Some programs escape everything except ASCII, with surrogate pairs.
            written = written.chars().map(|letter| if letter.is_ascii() { letter.to_string() } else {
                letter.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04X}")).collect()
            }).collect();
        }

        let view = json(&written);
        let read = RemotingCommand::from_view(&view, command.serialize_type, command.body.clone());
        prop_assert_eq!(read, command.clone());
        for (key, value) in &command.ext_fields {
            let read = view.ext_get(key);
            prop_assert_eq!(read.as_deref(), Some(value.as_str()));
        }
    }

    #[test]
    fn truncated_and_corrupted_frames_never_panic(command in command(), cut in any::<usize>(), changes in proptest::collection::vec((any::<usize>(), any::<u8>()), 0..4)) {
        let mut frame = command.to_frame().split_off(4);
        for (at, byte) in changes {
            let at = at % frame.len();
            frame[at] = byte;
        }
        let _ = RemotingCommand::decode(&frame);
        let _ = RemotingCommand::decode(&frame[..cut % frame.len()]);
    }

    #[test]
    fn v1_and_v2_send_headers_are_parsed_alike(
        group in text(), topic in text(), properties in text(),
        numbers in any::<(i32, i32, i32, i64, i32, i32)>(), unit in any::<bool>(), max in any::<Option<i32>>(), binary in any::<bool>(),
    ) {
        let full = SendMessageRequestHeader {
            producer_group: group.clone(), topic: topic.clone(), default_topic: "TBW102".into(), default_topic_queue_nums: numbers.0,
            queue_id: numbers.1, sys_flag: numbers.2, born_timestamp: numbers.3, flag: numbers.4, properties: Some(properties.clone()),
            reconsume_times: Some(numbers.5), unit_mode: Some(unit), max_reconsume_times: max, batch: Some(false), broker_name: None,
        };
        let letters = SendMessageRequestHeaderV2 {
            producer_group: group.clone(), topic: topic.clone(), default_topic: "TBW102".into(), default_topic_queue_nums: numbers.0,
            queue_id: numbers.1, sys_flag: numbers.2, born_timestamp: numbers.3, flag: numbers.4, properties: Some(properties.clone()),
            reconsume_times: Some(numbers.5), unit_mode: Some(unit), max_reconsume_times: max, batch: Some(false), broker_name: None,
        };
        let mut requests = [
            RemotingCommand::request(request_code::SEND_MESSAGE).with_header(&full),
            RemotingCommand::request(request_code::SEND_MESSAGE_V2).with_header(&letters),
        ];

        for request in &mut requests {
            if binary { request.serialize_type = SerializeType::RocketMq; }
            let frame = request.to_frame();
            let (kind, header, _) = split_frame(&frame[4..]).unwrap();
            let view = RemotingHeaderView::parse(kind, header).unwrap();
            let read = SendHeader::parse(&view).unwrap();
            prop_assert_eq!(&*read.producer_group.to_cow(), group.as_str());
            prop_assert_eq!(&*read.topic, topic.as_str());
            prop_assert_eq!(&*read.default_topic.to_cow(), "TBW102");
            prop_assert_eq!(
                (read.default_topic_queue_nums, read.queue_id, read.sys_flag, read.born_timestamp, read.flag, read.reconsume_times),
                numbers
            );
            prop_assert_eq!((read.unit_mode, read.max_reconsume_times, read.batch), (unit, max, false));
            let mut appended = b"before".to_vec();
            read.properties.append_to(&mut appended);
            prop_assert_eq!(&appended[6..], properties.as_bytes());
        }

        let again: SendMessageRequestHeader = requests[0].header().unwrap();
        prop_assert_eq!(again, full);
        let again: SendMessageRequestHeaderV2 = requests[1].header().unwrap();
        prop_assert_eq!(again, letters);
    }

    /// A short version of the fuzz tests. After a failure proptest prints the seed.
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        smoke(&bytes);
    }

    #[test]
    fn the_property_finder_agrees_with_find_property(text in "([ab\u{1}\u{2}]{0,9}|ab\u{1}|\u{2}a{8}\u{1}){0,6}") {
        use crate::message::{MessagePropertyFinder, find_property};
        for name in ["a", "b", "ab", "ba", "aaaaaaaa"] {
            let found = MessagePropertyFinder::new(name).find(text.as_bytes());
            prop_assert_eq!(found, find_property(text.as_bytes(), name));
        }
    }

    #[test]
    fn arbitrary_json_like_text_never_panics(text in "[{}\\[\\]\":,\\\\a-f0-9nu. -]{0,120}") {
        smoke(text.as_bytes());
    }
}

fn smoke(bytes: &[u8]) {
    let _ = RemotingCommand::decode(bytes);
    for kind in [SerializeType::Json, SerializeType::RocketMq] {
        if let Ok(view) = RemotingHeaderView::parse(kind, bytes) {
            let _ = (view.remark(), view.ext().count());
            let _ = (SendHeader::parse(&view), PullHeader::parse(&view));
            let _ = view.header::<PullMessageResponseHeader>();
        }
    }
    let _ = crate::message::records(bytes).count();
    let _ = crate::message::batch_messages(bytes).count();
    let _ = crate::message::properties(bytes).count();
    let _ = crate::json::parse(bytes);
    let _ = crate::body::RegisterBrokerBody::decode(bytes, false, 409);
    let _ = crate::body::RegisterBrokerBody::decode(bytes, true, 479);
}

#[test]
fn the_header_is_read_as_leniently_as_upstream_reads_it() {
    let view = json(
        r#" { "version" : 317 , "extra":[1,{"a":"]}"}], "remark" : null, "language":9,"extFields" : {"a": 1, "b":true,"c":null,"d":-2.5,"e":{"x":[1]}, "f":"\u0001\/\ud83d\ude00\ud83d!" }, "opaque":"7","code":200050,"flag":2 } "#,
    );
    assert_eq!(
        (view.code, view.opaque, view.version, view.flag),
        (200050, 7, 317, 2)
    );
    assert_eq!(view.language, LanguageCode::Go);
    assert_eq!(view.remark(), None);
    assert!(view.is_oneway() && !view.is_response());

    let ext: Vec<_> = view
        .ext()
        .map(|(key, value)| format!("{}={}", key.to_cow(), value.to_cow()))
        .collect();
    assert_eq!(
        ext,
        [
            "a=1",
            "b=true",
            "d=-2.5",
            r#"e={"x":[1]}"#,
            "f=\u{1}/\u{1F600}\u{FFFD}!"
        ]
    );
    assert_eq!(json("{}").ext().count(), 0);
    assert_eq!(
        json(r#"{"extFields":null,"language":"SCALA"}"#)
            .ext()
            .count(),
        0
    );
    assert_eq!(
        json(r#"{"extFields":{},"remark":""}"#).remark().as_deref(),
        Some("")
    );
}

#[test]
fn a_header_in_fastjsons_dialect_is_read() {
    for text in [
        r#"{"code":34,"flag":0,"language":"CPP","opaque":7,"extFields":{"a":"1","b":"x"}}"#,
        r#"{"code":"34","flag":false,"language":1,"opaque":"7","extFields":{"a":1,"b":"x"}}"#,
        r#"{'code':34,language:'cpp',opaque:7,extFields:{a:'1','b':'x'}}"#,
        r#"{"code":34,"language":"CPP","opaque":7,"remark":null,"extFields":{"a":"1","b":"x",},}"#,
        r#"{/* a heartbeat */"code":34,"language":"CPP","opaque":7,"extFields":{"a":"1","b":"x"}}"#,
    ] {
        let mut frame = (text.len() as u32).to_be_bytes().to_vec();
        frame.extend_from_slice(text.as_bytes());
        let command = RemotingCommand::decode(&frame).unwrap();
        assert_eq!(
            (command.code, command.flag, command.language, command.opaque),
            (34, 0, LanguageCode::Cpp, 7),
            "{text}"
        );
        assert_eq!(command.ext("a"), Some("1"), "{text}");
        assert_eq!(command.ext("b"), Some("x"), "{text}");
        assert_eq!(command.ext_fields.len(), 2, "{text}");
    }
}

#[test]
fn a_batch_from_the_cpp_client_is_recognized() {
    for (batch, wanted) in [
        (r#""1""#, true),
        ("1", true),
        ("true", true),
        (r#""True""#, true),
        (r#""0""#, false),
        ("null", false),
    ] {
        let text = format!(
            r#"{{"code":10,"extFields":{{"topic":"T","queueId":"0","unitMode":"0","batch":{batch}}}}}"#
        );
        let send = SendHeader::parse(&json(&text)).unwrap();
        assert_eq!((send.batch, send.unit_mode), (wanted, false), "{text}");
        let command = RemotingCommand::request(10).with_ext("batch", batch.trim_matches('"'));
        assert_eq!(command.ext_bool("batch"), Some(wanted));
    }
}

#[test]
fn properties_escaped_by_3_x_clients_are_read() {
    let view = json(r#"{"extFields":{"i":"TAGS\1a\2KEYS\1k"}}"#);
    assert_eq!(view.ext_get("i").unwrap(), "TAGS\u{1}a\u{2}KEYS\u{1}k");
}

#[test]
fn invalid_utf8_is_read_with_replacement_characters() {
    let header = b"{\"code\":1,\"extFields\":{\"k\":\"a\xffb\",\"e\":\"\\n\xff\"}}";
    let view = RemotingHeaderView::parse(SerializeType::Json, header).unwrap();
    assert_eq!(view.ext_get("k").unwrap(), "a\u{FFFD}b");
    assert_eq!(view.ext_get("e").unwrap(), "\n\u{FFFD}");
    let mut out = Vec::new();
    view.ext().next().unwrap().1.append_to(&mut out);
    assert_eq!(out, "a\u{FFFD}b".as_bytes());
}

#[test]
fn malformed_headers_are_errors() {
    for text in [
        "",
        "{",
        "[]",
        "{\"code\"}",
        "{\"code\":}",
        "{\"code\":1",
        "{\"code\":1}x",
        "{\"code\":\"ten\"}",
        "{\"code\":99999999999}",
        "{\"extFields\":[]}",
        "{\"extFields\":{\"a\":\"b\"}",
        "{\"extFields\":{\"a\":\"b\\\"}}",
        "{code:1}",
        "{\"a\":1,}",
        "{\"a\":{\"b\":[}",
    ] {
        assert!(
            RemotingHeaderView::parse(SerializeType::Json, text.as_bytes()).is_err(),
            "{text}"
        );
    }
}

#[test]
fn a_missing_field_is_reported_with_upstreams_error_text() {
    let view = json(r#"{"code":310,"extFields":{"a":"G","e":"0"}}"#);
    assert_eq!(
        SendHeader::parse(&view).unwrap_err().to_string(),
        "the custom field <topic> is null"
    );
    let view = json(r#"{"code":11,"extFields":{"topic":"T","queueId":"x"}}"#);
    assert_eq!(
        PullHeader::parse(&view).unwrap_err().to_string(),
        "the custom field <queueId> has the invalid value \"x\""
    );
}

#[test]
fn a_long_invalid_value_is_shortened_before_it_is_quoted() {
    let limit = crate::remark::MAX_REMARK_BYTES;
    let error = CustomHeaderError::Invalid {
        field: "queueId".to_owned(),
        value: "x".repeat(4 * limit),
    };

    let message = error.to_string();
    assert!(message.len() < 2 * limit);
    assert!(message.contains("x...x"));
}

#[test]
fn responses_use_the_requested_serialize_type() {
    for kind in [SerializeType::Json, SerializeType::RocketMq] {
        let mut out = BytesMut::new();
        encode_send_response(
            &mut out,
            &SendResponse {
                opaque: 7,
                serialize_type: kind,
                code: 0,
                remark: None,
                msg_id: "7F00",
                queue_id: 3,
                queue_offset: 1 << 40,
                transaction_id: Some("U"),
                recall_handle: None,
                region: "DefaultRegion",
                trace_on: true,
            },
        );
        let send = RemotingCommand::decode(&out[4..]).unwrap();
        assert_eq!((send.opaque, send.flag, send.version), (7, 1, VERSION));
        assert_eq!(send.serialize_type, kind);
        assert_eq!(send.ext("MSG_REGION"), Some("DefaultRegion"));
        assert_eq!(send.ext("TRACE_ON"), Some("true"));
        let header: SendMessageResponseHeader = send.header().unwrap();
        assert_eq!((header.queue_id, header.queue_offset), (3, 1 << 40));

        let mut out = BytesMut::from(&b"earlier"[..]);
        encode_pull_response(
            &mut out,
            &OutgoingPullResponseHeader {
                opaque: 8,
                serialize_type: kind,
                code: 0,
                remark: Some("FOUND"),
                suggest_which_broker_id: 0,
                next_begin_offset: 5,
                min_offset: 1,
                max_offset: 9,
                topic_sys_flag: 0,
                group_sys_flag: 0,
            },
            4,
        );
        out.extend_from_slice(b"body");
        let pull = RemotingCommand::decode(&out[11..]).unwrap();
        assert_eq!(&pull.body[..], b"body");
        assert_eq!(pull.remark.as_deref(), Some("FOUND"));
        let header: PullMessageResponseHeader = pull.header().unwrap();
        assert_eq!(
            (
                header.next_begin_offset,
                header.min_offset,
                header.max_offset
            ),
            (5, 1, 9)
        );
    }
}

#[test]
fn a_response_to_a_oneway_request_is_marked_as_unwanted() {
    let request = RemotingCommand::request(15).oneway();
    assert!(
        RemotingCommand::response(0)
            .reply_to(&request)
            .is_oneway_response()
    );
    let request = RemotingCommand::request(15);
    assert!(
        !RemotingCommand::response(0)
            .reply_to(&request)
            .is_oneway_response()
    );
    assert!(!request.oneway().is_oneway_response());
}

#[test]
fn a_code_that_the_binary_header_cannot_hold_goes_out_as_json() {
    let mut request = RemotingCommand::request(200_050);
    request.serialize_type = SerializeType::RocketMq;
    let read = RemotingCommand::decode(&request.to_frame()[4..]).unwrap();
    assert_eq!(
        (read.code, read.serialize_type),
        (200_050, SerializeType::Json)
    );
}

/// Prints the time for parsing the header of a send. Run by hand: `cargo test --release -p remoting
/// header_cost -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement, not a check"]
fn header_cost() {
    const ROUNDS: u32 = 1_000_000;
    let header = br#"{"code":310,"extFields":{"a":"benchmark_producer","b":"BenchmarkTest","c":"TBW102","d":"4","e":"3","f":"0","g":"1795223799704","h":"0","i":"UNIQ_KEY\u00017F000001A2C8251A69D7012345670000\u0002WAIT\u0001true\u0002","j":"0","k":"false","m":"false","n":"broker-a"},"flag":0,"language":"JAVA","opaque":123456,"serializeTypeCurrentRPC":"JSON","version":409}"#;

    /// CPU time of this thread in nanoseconds.
    fn on_cpu() -> u64 {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        text.split(' ').next().unwrap().parse().unwrap()
    }
    let measure = |what: &str, work: &mut dyn FnMut()| {
        let started = on_cpu();
        for _ in 0..ROUNDS {
            work();
        }
        println!("{what}: {} ns", (on_cpu() - started) / u64::from(ROUNDS));
    };
    let mut properties = Vec::new();

    println!("{} bytes", header.len());
    measure("view", &mut || {
        let view =
            RemotingHeaderView::parse(SerializeType::Json, std::hint::black_box(header)).unwrap();
        std::hint::black_box(&view);
    });
    let view = RemotingHeaderView::parse(SerializeType::Json, header).unwrap();
    measure("walk", &mut || {
        std::hint::black_box(std::hint::black_box(&view).ext().count());
    });
    measure("send header", &mut || {
        std::hint::black_box(SendHeader::parse(std::hint::black_box(&view)).unwrap());
    });

    measure("all, with properties", &mut || {
        let view =
            RemotingHeaderView::parse(SerializeType::Json, std::hint::black_box(header)).unwrap();
        let send = SendHeader::parse(&view).unwrap();
        properties.clear();
        send.properties.append_to(&mut properties);
        std::hint::black_box((&send, &properties));
    });

    let mut out = BytesMut::with_capacity(1024);
    measure("answer", &mut || {
        out.clear();
        encode_send_response(
            &mut out,
            &SendResponse {
                opaque: 123_456,
                serialize_type: SerializeType::Json,
                code: 0,
                remark: None,
                msg_id: "7F00000F00002E87000000000000983E",
                queue_id: 3,
                queue_offset: 12345,
                transaction_id: Some("7F000001A2C8251A69D7012345670000"),
                recall_handle: None,
                region: "DefaultRegion",
                trace_on: true,
            },
        );
        std::hint::black_box(&out);
    });
}

#[test]
fn the_send_response_template_matches_the_general_encoder() {
    let host = "0A00000100002A9F";
    for (region, trace_on, offset) in [
        ("DefaultRegion", true, 0x12_3456_789A_u64),
        ("a\"b", false, u64::MAX),
    ] {
        let mut short = BytesMut::new();
        let mut general = BytesMut::new();
        SendResponseTemplate::new(host, region, trace_on).encode(
            &mut short,
            -7,
            offset,
            3,
            1 << 40,
        );

        let response = SendResponse {
            opaque: -7,
            serialize_type: SerializeType::Json,
            code: 0,
            remark: None,
            msg_id: &format!("{host}{offset:016X}"),
            queue_id: 3,
            queue_offset: 1 << 40,
            transaction_id: None,
            recall_handle: None,
            region,
            trace_on,
        };
        encode_send_response(&mut general, &response);

        assert_eq!(
            RemotingCommand::decode(&short[4..]),
            RemotingCommand::decode(&general[4..])
        );
    }
}

#[test]
fn version_numbers_and_names_are_converted_both_ways() {
    let numbers =
        ["4.9.8", "5.3.3", "5.2.2-beta", "2.1.2", "5.10.0", ""].map(super::version_number);
    assert_eq!(numbers, [Some(409), Some(479), Some(457), None, None, None]);
    let names = [409, 479, 478, 612, 20].map(super::version_name);
    assert_eq!(
        names,
        [
            "V4_9_8",
            "V5_3_3",
            "V5_3_3_SNAPSHOT",
            "HIGHER_VERSION",
            "V3"
        ]
    );
}

#[test]
fn a_header_has_a_limited_number_of_fields_in_both_formats() {
    use crate::header_view::MAX_EXT_FIELDS;

    let parse_with_fields = |count: usize| {
        let mut command = RemotingCommand::request(1);
        for index in 0..count {
            command.ext_fields.insert(index.to_string(), String::new());
        }

        let [json, binary] = [SerializeType::Json, SerializeType::RocketMq].map(|format| {
            command.serialize_type = format;
            let mut frame = BytesMut::new();
            command.encode(&mut frame);
            let (_, header, _) = split_frame(&frame[4..]).unwrap();
            (format, header.to_vec())
        });

        [json, binary].map(|(format, header)| {
            RemotingHeaderView::parse_dialect(format, &header, &mut Vec::new())
                .map(|view| view.ext().count())
        })
    };

    for result in parse_with_fields(MAX_EXT_FIELDS) {
        assert_eq!(result, Ok(MAX_EXT_FIELDS));
    }
    for result in parse_with_fields(MAX_EXT_FIELDS + 1) {
        assert_eq!(result, Err(DecodeError::TooManyFields(MAX_EXT_FIELDS + 1)));
    }
}

#[test]
fn every_member_of_a_json_header_counts_toward_the_limit() {
    use crate::header_view::MAX_EXT_FIELDS;

    let too_many = Err(DecodeError::TooManyFields(MAX_EXT_FIELDS + 1));
    for (count, expected) in [(MAX_EXT_FIELDS, Ok(())), (MAX_EXT_FIELDS + 1, too_many)] {
        let members = vec![r#""unset":null"#; count].join(",");
        let object = format!("{{{members}}}");
        for header in [format!(r#"{{"extFields":{object}}}"#), object] {
            let result = parse_json_header(&header);
            assert_eq!(result, expected);
        }
    }
}

fn parse_json_header(header: &str) -> Result<(), DecodeError> {
    RemotingHeaderView::parse_dialect(SerializeType::Json, header.as_bytes(), &mut Vec::new())
        .map(drop)
}

#[test]
fn the_json_header_of_a_request_has_a_limited_length() {
    use crate::header_view::MAX_JSON_REQUEST_HEADER;

    let header = |flag: i32, length: usize| {
        let remark = "r".repeat(length);
        format!(r#"{{"flag":{flag},"remark":"{remark}"}}"#)
    };
    let longest_remark = MAX_JSON_REQUEST_HEADER - header(0, 0).len();

    assert_eq!(parse_json_header(&header(0, longest_remark)), Ok(()));
    assert_eq!(
        parse_json_header(&header(0, longest_remark + 1)),
        Err(DecodeError::TooLong(MAX_JSON_REQUEST_HEADER + 1))
    );
    let response = header(crate::frame::FLAG_RESPONSE, longest_remark + 1);
    assert_eq!(parse_json_header(&response), Ok(()));
}

#[test]
fn a_header_in_fastjsons_dialect_has_a_low_memory_limit() {
    let peak_bytes_and_result = |count: usize| {
        let header = format!("{{code:1,padding:[{}]}}", "{a:1},".repeat(count));
        let mut is_valid = false;
        let allocations = allocation_counter::measure(|| {
            let format = SerializeType::Json;
            is_valid =
                RemotingHeaderView::parse_dialect(format, header.as_bytes(), &mut Vec::new())
                    .is_ok();
        });
        (allocations.bytes_max, is_valid)
    };

    assert!(peak_bytes_and_result(100).1);
    let (peak_bytes, is_valid) = peak_bytes_and_result(10_000);
    assert!(!is_valid);
    assert!(peak_bytes <= crate::json::MAX_HEADER_MEMORY as u64);
}
