//! Tests a name server in a process with a low limit on open files. The limit applies to the whole
//! process, so this test has its own test binary.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[tokio::test]
async fn the_soft_limit_on_open_files_is_raised() {
    const LOW_LIMIT: u64 = 256;
    let lowered = Rlimit {
        current: Some(LOW_LIMIT),
        ..getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, lowered).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let server = harness::name_server(directory.path()).await;
    assert!(getrlimit(Resource::Nofile).current.unwrap() > LOW_LIMIT);
    server.shutdown().await;
}
