#!/usr/bin/env bash
# RUSTDOC for `cargo test --doc`, which also runs for crates with `doctest = false`. It skips a crate
# whose documentation has no code block, because rustdoc would expand all its macros to find none.
grep -rqE '```|~~~|//[/!]( {4}|[[:cntrl:]])|^ */\*[*!]|\[doc *=' "$CARGO_MANIFEST_DIR/src"
[ $? = 1 ] || exec rustdoc "$@"
