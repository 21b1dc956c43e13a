//! The steps of `docs/migration.md` for the stores of a Java DLedger group.

use std::fs;

use super::LocalClusterFixture;

const FIXTURE: &[u8] = include_bytes!("../../../broker/store/tests/fixtures/4.9.7-dledger.tar.xz");

#[test]
fn only_the_most_recent_member_of_a_java_group_is_converted() {
    let fixture = LocalClusterFixture::new();
    let dir = fixture.directory.path();
    let mut archive = Vec::new();
    lzma_rs::xz_decompress(&mut &*FIXTURE, &mut archive).unwrap();
    tar::Archive::new(&archive[..]).unpack(dir).unwrap();
    let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let members = ["n0", "n1", "n2"];

    let ends = members.map(|id| {
        let root = path(&format!("4.9.7-dledger/{id}"));
        let text = format!(
            "storePathRootDir={root}\ndLegerSelfId={id}\ndLegerPeers=n0-a:40911;n1-b:40911;n2-c:40911\n"
        );
        fs::write(path(id), text).unwrap();
        let end = fixture.ok(&["store", "inspect-dledger", "-c", &path(id)]);
        format!("--other={}", end.trim())
    });

    let to = path("new");
    // The member `n2` has the most entries, but they are from an old term. So the conversion must
    // succeed only for the store of `n0`.
    for id in ["n2", "n1", "n0"] {
        let conf = path(id);
        let mut args = vec!["store", "convert-dledger", "-c", &conf, "--to", &to];
        assert!(fixture.fails(1, &args).contains("inspect-dledger"));
        args.extend(ends.iter().map(String::as_str));
        if id == "n0" {
            fixture.ok(&args);
        } else {
            args.push("--accept-loss");
            assert!(fixture.fails(1, &args).contains("convert n0 instead"));
            assert!(!dir.join("new").exists());
        }
    }

    assert!(dir.join("new/dledger-n0/restored").exists());
}
