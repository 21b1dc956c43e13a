//! Looking up a field in a header gives the same result as iterating over all fields.
#![cfg_attr(fuzzing, no_main)]

use std::collections::BTreeMap;

use fuzz::fuzz_target;
use protocol::header::SendMessageRequestHeader;
use protocol::pull::PullHeader;
use protocol::send::SendHeader;
use protocol::{RemotingHeaderView, SerializeType};

fuzz_target!(|bytes: &[u8]| {
    for kind in [SerializeType::Json, SerializeType::RocketMq] {
        let Ok(view) = RemotingHeaderView::parse(kind, bytes) else {
            continue;
        };
        let fields: BTreeMap<_, _> = view
            .ext()
            .map(|(key, value)| (key.to_cow(), value.to_cow()))
            .collect();
        for (key, value) in &fields {
            // A key with invalid UTF-8 is changed when it is read, so it cannot be looked up.
            if !key.contains(char::REPLACEMENT_CHARACTER) {
                assert_eq!(view.ext_get(key).as_ref(), Some(value));
            }
        }
        let mut properties = Vec::new();
        if let Ok(send) = SendHeader::parse(&view) {
            send.properties.append_to(&mut properties);
            assert!(std::str::from_utf8(&properties).is_ok());
        }
        let _ = PullHeader::parse(&view);
        let _ = view.header::<SendMessageRequestHeader>();
    }
});
