//! Tests the handling of certificates in a process that has run out of file descriptors. The
//! descriptor limit applies to the whole process, so this test has its own binary.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

use std::fs;

use remoting::tls::{TlsContext, TlsSettings};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn a_certificate_that_changes_while_descriptors_are_exhausted_is_reloaded_later() {
    let directory = tempfile::tempdir().unwrap();
    let certificate_path = directory.path().join("server.pem");
    let certificate = fs::read_to_string("tests/fixtures/tls/server.pem").unwrap();
    fs::write(&certificate_path, &certificate).unwrap();
    let properties_path = directory.path().join("tls.properties");
    let properties = format!(
        "tls.server.certPath={}\ntls.server.keyPath={}\n",
        certificate_path.display(),
        std::path::absolute("tests/fixtures/tls/plain.key")
            .unwrap()
            .display(),
    );
    fs::write(&properties_path, properties).unwrap();
    let (settings, _) = TlsSettings::read(Some(&properties_path), &[]).unwrap();
    let tls = TlsContext::for_server(settings).unwrap();

    fs::write(&certificate_path, certificate + "\n").unwrap();
    let original = getrlimit(Resource::Nofile);
    let exhausted = Rlimit {
        current: Some(0),
        ..original
    };
    setrlimit(Resource::Nofile, exhausted).unwrap();
    let during_shortage = tls.refresh();
    setrlimit(Resource::Nofile, original).unwrap();

    during_shortage.unwrap_err();
    assert!(tls.refresh().unwrap());
}
