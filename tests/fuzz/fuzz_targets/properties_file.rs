//! The values of a properties file survive a round trip through writing and parsing.
#![cfg_attr(fuzzing, no_main)]

use config::properties::{self, Properties};

fuzz::fuzz_target!(|bytes: &[u8]| {
    if let Ok(read) = Properties::parse(bytes) {
        let written = properties::write(read.iter().map(|one| (&*one.key, &*one.value)));
        let again = Properties::parse(written.as_bytes()).unwrap_or_default();
        for one in read.iter() {
            assert_eq!(again.get(&one.key), read.get(&one.key));
        }
    }
});
