//! Tests of message searches by tag, and of paged searches.

use harness::{RecordingClient, TestBroker};
use protocol::message::records;
use protocol::{request_code as code, response_code};

use super::support::property;

/// Fetches one page of three messages. Returns their bodies and the last index key of the page.
async fn page(
    client: &RecordingClient,
    kind: &str,
    key: &str,
    last: &str,
) -> (Vec<String>, String) {
    let fields = [
        ("topic", "T"),
        ("key", key),
        ("maxNum", "3"),
        ("indexType", kind),
        ("lastKey", last),
    ];
    let response = client.call(code::QUERY_MESSAGE, &fields).await;
    assert!([0, response_code::QUERY_NOT_FOUND].contains(&response.code));
    let mut bodies = Vec::new();
    let mut last = String::new();
    for record in records(&response.body).map(Result::unwrap) {
        let id = property(&record, "UNIQ_KEY").unwrap();
        last = format!("0@T@{kind}@{key}@{id}@{}", record.physical_offset);
        bodies.push(String::from_utf8(record.body.to_vec()).unwrap());
    }
    (bodies, last)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_found_by_tag_or_key_page_by_page() {
    let rig = TestBroker::start().await;
    let client = &rig.admin;
    client.create_topic("T", 3).await;
    for n in 0..8 {
        let wanted = "TAGS\u{1}Aa\u{2}KEYS\u{1}k\u{2}";
        client.produce("T", n % 3, &n.to_string(), wanted).await;
        // This tag has the same Java hash as the tag that is searched for.
        client.produce("T", 0, "other", "TAGS\u{1}BB\u{2}").await;
    }

    for (kind, key) in [("T", "Aa"), ("K", "k")] {
        let mut last = String::new();
        for expected in [&["7", "6", "5"][..], &["4", "3", "2"], &["1", "0"], &[]] {
            let bodies;
            (bodies, last) = page(client, kind, key, &last).await;
            assert_eq!(bodies, expected, "{kind}");
        }
        let (_, last) = page(client, kind, key, "").await;
        let position = last.rsplit('@').next().unwrap();
        let of_another_broker = format!("0@T@{kind}@{key}@other@{position}");
        assert!(
            page(client, kind, key, &of_another_broker)
                .await
                .0
                .is_empty()
        );
    }

    assert!(page(client, "K", "Aa", "").await.0.is_empty());
    let before = [
        ("topic", "T"),
        ("key", "Aa"),
        ("indexType", "T"),
        ("endTimestamp", "1"),
    ];
    let response = client.call(code::QUERY_MESSAGE, &before).await;
    assert_eq!(response.code, response_code::QUERY_NOT_FOUND);
    rig.stop().await;
}
