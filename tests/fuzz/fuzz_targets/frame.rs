//! Checks the round trip of frames. If a frame decodes to a command, then encoding that command and
//! decoding the result must give the same command.
#![cfg_attr(fuzzing, no_main)]
#![allow(clippy::expect_used, reason = "a fuzz target fails by panicking")]

use fuzz::fuzz_target;
use protocol::RemotingCommand;

fuzz_target!(fuzz::MemoryLimit::FASTJSON, |bytes: &[u8]| {
    if let Ok(mut command) = RemotingCommand::decode(bytes) {
        // A binary header cannot distinguish an empty remark from a missing one.
        command.remark = command.remark.filter(|remark| !remark.is_empty());
        let frame = command.to_frame();
        let mut again = RemotingCommand::decode(&frame[4..]).expect("what was encoded decodes");
        // Ignore two expected differences. A command whose values do not fit into the binary header
        // is encoded as JSON instead. And the binary header has only 16 bits for the version.
        again.serialize_type = command.serialize_type;
        if i16::try_from(command.version).is_ok() {
            assert_eq!(again, command);
        }
    }
});
