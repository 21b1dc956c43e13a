//! The values of a properties file survive a round trip through writing and parsing. The input is
//! also read as an address whitelist of an accounts file.
#![cfg_attr(fuzzing, no_main)]

use broker_core::access::address::AddressWhitelist;
use config::properties::{self, Properties};

fuzz::fuzz_target!(|bytes: &[u8]| {
    let _ = AddressWhitelist::read(&String::from_utf8_lossy(bytes));

    if let Ok(read) = Properties::parse(bytes) {
        let written = properties::write(read.iter().map(|one| (&*one.key, &*one.value)));
        let again = Properties::parse(written.as_bytes()).unwrap_or_default();
        for one in read.iter() {
            assert_eq!(again.get(&one.key), read.get(&one.key));
        }
    }
});
