#!/usr/bin/env bash
# raft-rs: if `Storage::term` returns `Unavailable`, a follower takes the entry for a conflict, and replaces its log from there.
#
# No error reaches the caller of `step`. So one failed read during a repeated MsgAppend shortens a log whose entries the
# follower has acknowledged to the same leader in the same term. A storage has to note the failure itself, and stop the node.
#
# Needs Rust, on Linux x86-64. Seen with raft 0.7.0, after entries 1 to 3 were acknowledged and entry 1 came again:
#   term readable: step Ok, last index 3
#   term unavailable: step Ok, last index 1
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/src" && cd "$work"
export CARGO_TARGET_DIR=$work/target
cat > Cargo.toml <<'TOML'
[package]
name = "finding"
version = "0.0.0"
edition = "2021"
[workspace]
[dependencies]
raft = { version = "=0.7.0", default-features = false, features = ["protobuf-codec"] }
slog = "2"
TOML
cat > src/main.rs <<'RUST'
use raft::{prelude::*, storage::MemStorage, GetEntriesContext, Result, StorageError};

struct Disk { log: MemStorage, unreadable: Option<u64> }

impl Storage for Disk {
    fn term(&self, index: u64) -> Result<u64> {
        if self.unreadable == Some(index) { Err(StorageError::Unavailable.into()) } else { self.log.term(index) }
    }
    fn initial_state(&self) -> Result<RaftState> { self.log.initial_state() }
    fn entries(&self, low: u64, high: u64, max: impl Into<Option<u64>>, context: GetEntriesContext) -> Result<Vec<Entry>> {
        self.log.entries(low, high, max, context)
    }
    fn first_index(&self) -> Result<u64> { self.log.first_index() }
    fn last_index(&self) -> Result<u64> { self.log.last_index() }
    fn snapshot(&self, index: u64, to: u64) -> Result<Snapshot> { self.log.snapshot(index, to) }
}

fn append(last: u64) -> Message {
    let entries = Vec::from_iter((1..=last).map(|index| Entry { index, term: 1, ..Entry::default() }));
    Message { msg_type: MessageType::MsgAppend, from: 1, to: 2, term: 1, entries: entries.into(), ..Message::default() }
}

fn main() {
    for (name, unreadable) in [("readable", None), ("unavailable", Some(1))] {
        let log = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let disk = Disk { log: log.clone(), unreadable: None };
        let mut node = RawNode::new(&Config::new(2), disk, &slog::Logger::root(slog::Discard, slog::o!())).unwrap();
        node.step(append(3)).unwrap();
        let ready = node.ready();
        log.wl().append(ready.entries()).unwrap();
        assert!(ready.persisted_messages().iter().any(|ack| ack.index == 3 && !ack.reject));
        node.advance(ready);

        node.mut_store().unreadable = unreadable;
        let stepped = if node.step(append(1)).is_ok() { "Ok" } else { "Err" };
        node.mut_store().unreadable = None;
        let ready = node.ready();
        log.wl().append(ready.entries()).unwrap();
        println!("term {name}: step {stepped}, last index {}", log.last_index().unwrap());
    }
}
RUST
seen=$(cargo run --quiet)
printf '%s\n' "$seen"
[ "$seen" = 'term readable: step Ok, last index 3
term unavailable: step Ok, last index 1' ] || { echo "this changed"; exit 1; }
